// Preact with htm. What is put into a template becomes a text node or the value of an
// attribute, never markup. Unlike HTML, htm drops a line break beside a `${}` or a tag:
// keep a sentence with placeholders on one line, or build it as a string.
import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";

export { render } from "./vendor/preact.js";
export * from "./vendor/hooks.js";

export const html = htm.bind(h);
