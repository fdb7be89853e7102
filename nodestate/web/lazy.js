// Views and styles that are loaded when they are first shown.
import { html } from "./html.js";
import { currentOrigin } from "./live/api.js";
import { redraw } from "./live/redraw.js";

const NOT_LOADED =
  "This part of the page could not be loaded from the server that it came from.";
/** For each style sheet that was asked for, the promise of its arrival. */
const styles = new Map();

/** Load styles/NAME.css. Call it at the top of a module: `lazy` waits for the sheet. */
export function useStyle(name) {
  if (styles.has(name)) return;
  const link = document.createElement("link");
  styles.set(name, new Promise((resolve) => (link.onload = link.onerror = resolve)));
  link.rel = "stylesheet";
  link.href = `/ui/assets/styles/${name}.css`;
  document.head.append(link);
}

/** A component that shows the export `name` of the module that `importModule` loads. */
export function lazy(importModule, name) {
  let View, loading, hasFailed;
  const load = async () => {
    try {
      const module = await importModule();
      await Promise.all(styles.values());
      View = module[name];
    } catch (error) {
      // A browser remembers a module that did not arrive, so only a new page helps.
      hasFailed = true;
      if (!(error instanceof TypeError)) reportError(error);
    }
    redraw();
  };
  function Lazy(props) {
    Lazy.load();
    if (View) return html`<${View} ...${props} />`;
    return hasFailed ? html`<${NotLoaded} />` : html`<div aria-busy="true" />`;
  }
  Lazy.load = () => (loading ??= load());
  return Lazy;
}

function NotLoaded() {
  return html`
    <div class="blank" role="alert">
      <p>${NOT_LOADED}</p>
      <p><a href=${currentOrigin() + location.pathname + location.search}>Load the page again</a></p>
    </div>
  `;
}
