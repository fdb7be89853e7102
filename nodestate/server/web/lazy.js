// Views and styles that the first view does not wait for.
import { html } from "./html.js";
import { currentOrigin, sleep } from "./live/api.js";
import { redraw } from "./live/redraw.js";

const NOT_LOADED =
  "This part of the page could not be loaded from the server that it came from. The page keeps trying.";
const RETRY_MS = 2000;
/** For each style sheet that was asked for, the promise of its arrival. */
const styles = new Map();
/** The `load` of each lazy view. A module that arrives may add more. */
const loaders = new Set();

/**
 * Scripts come only from the server that sent the page, and that server may die. So the
 * views are fetched before anybody wants them.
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
  link.addEventListener("error", () => setTimeout(() => document.head.append(link), RETRY_MS));
  link.rel = "stylesheet";
  link.href = `/ui/assets/styles/${name}.css`;
  document.head.append(link);
}

let asking = null;

/** Throws unless the server that sent the page answers. Callers share one request. */
const reachOwnServer = () =>
  (asking ??= fetch("/ui/assets/icon.svg", { method: "HEAD", cache: "no-store" })
    .then(({ ok }) => ok || Promise.reject(new TypeError("a proxy answers in its place")))
    .finally(() => (asking = null)));

/**
 * A component that shows the export `name` of the module that `importModule` loads. One that
 * `isLarge` is left out by `loadViews`.
 */
export function lazy(importModule, name, { isLarge = false } = {}) {
  let View, loading, hasFailed;
  async function load() {
    for (; ; await sleep(RETRY_MS)) {
      try {
        // Some browsers never ask again for a module that did not arrive.
        await reachOwnServer();
        const module = await importModule();
        await Promise.all(styles.values());
        View = module[name];
        return;
      } catch (error) {
        hasFailed = true;
        if (!(error instanceof TypeError)) return reportError(error);
      } finally {
        redraw();
      }
    }
  }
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
