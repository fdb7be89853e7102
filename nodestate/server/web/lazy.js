// Views and styles that are loaded when they are first shown.
import { html } from "./html.js";
import { currentOrigin } from "./live/api.js";
import { redraw } from "./live/redraw.js";

const NOT_LOADED =
  "This part of the page could not be loaded from the server that it came from.";
/** For each style sheet that was asked for, the promise of its arrival. */
const styles = new Map();
/** The `load` of each lazy view. A module that arrives may add more. */
const loaders = new Set();

/**
 * Scripts come only from the server that sent the page, and that server may die. So the
 * views are fetched as soon as somebody is there who may want them.
 */
export async function loadViews() {
  for (let count = 0; count < loaders.size; ) {
    count = loaders.size;
    await Promise.all([...loaders].map((load) => load()));
  }
}

/** Load styles/NAME.css. Call it at the top of a module: `lazy` waits for the sheet. */
export function useStyle(name) {
  if (styles.has(name)) return;
  const link = document.createElement("link");
  styles.set(name, new Promise((resolve) => (link.onload = link.onerror = resolve)));
  link.rel = "stylesheet";
  link.href = `/ui/assets/styles/${name}.css`;
  document.head.append(link);
}

/**
 * A component that shows the export `name` of the module that `importModule` loads. One that
 * `isLarge` is left out by `loadViews`.
 */
export function lazy(importModule, name, { isLarge = false } = {}) {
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
  const loadOnce = () => (loading ??= load());
  if (!isLarge) loaders.add(loadOnce);
  function Lazy(props) {
    loadOnce();
    if (View) return html`<${View} ...${props} />`;
    return hasFailed ? html`<${NotLoaded} />` : html`<div aria-busy="true" />`;
  }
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
