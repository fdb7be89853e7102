// The address holds the view, the record that is open and the filters, so that it can be
// sent to somebody. The paths are those of Nomad's UI, which `nomad ui` prints.
import { redraw } from "./live/redraw.js";

const ROOT = "/ui/";
/** `parts` are the segments of the path after the section; `id` is all of them as one. */
export const route = { section: "", parts: [], id: "", params: {} };

/** An address of path segments and parameters; empty ones are left out. */
export function address(segments, params = {}) {
  const encode = (segment) => encodeURIComponent(segment).replaceAll("%40", "@");
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value));
  const path = segments.filter(Boolean).map(encode).join("/");
  return ROOT + path + (query.size ? `?${query}` : "");
}

/** The address of a view or record. Within a section the parameters carry over. */
export const link = (section, id = "", changes = {}) =>
  address([section, id], { ...(section === route.section && route.params), ...changes });

/** The fleet with only these filters: for a link that counts nodes of the whole fleet. */
export const fleetLink = (filters) =>
  address(["clients"], { as: route.params.as, by: route.params.by, ...filters });

export const nodeLink = (id) => link("clients", id);
export const jobLink = (key, tab, params) => address(["jobs", key, tab], params);
/** The editor: of a new job, or of a version of the job with that key. */
export const editorLink = (edit, version) => address(["jobs", "run"], { edit, version });
export const allocationLink = (id) => address(["allocations", id]);
export const serviceLink = (name, namespace) =>
  address(["services", `${name}@${namespace}`]);
export const variableLink = (path, namespace) =>
  address(["variables", "var", `${path}@${namespace}`]);

/** Split "web@team". Nomad's commands also link to `web?namespace=team`. */
export function splitKey(key) {
  const at = key.lastIndexOf("@");
  if (at < 0) return [key, route.params.namespace ?? "default"];
  return [key.slice(0, at), key.slice(at + 1)];
}

/** The address of the view that is on the screen. */
let shown = new URL(location.href);

/** A view that would lose typed text may cancel the event "leave". */
const mayLeaveFor = (target) =>
  new URL(target, location.href).pathname === shown.pathname ||
  dispatchEvent(new Event("leave", { cancelable: true }));

export function go(target, { replace = false } = {}) {
  if (!mayLeaveFor(target)) return;
  const { pathname } = location;
  if (replace) history.replaceState(null, "", target);
  else history.pushState(null, "", target);
  if (pathname !== location.pathname) scrollTo(0, 0); // on a phone the window scrolls
  readAddress();
}

/** Returns a `go` for after a write, which may take minutes: it does nothing if the user has left. */
export function goFromHere() {
  const { pathname } = location;
  return (target) => location.pathname === pathname && go(target);
}

export function setParams(changes, options) {
  go(address([route.section, ...route.parts], { ...route.params, ...changes }), options);
}

export function startRouting() {
  // The address has paths and typed filters. Not by `go`, which a form could cancel.
  addEventListener("signout", () => {
    history.replaceState(null, "", ROOT);
    readAddress();
  });
  addEventListener("popstate", () => {
    if (mayLeaveFor(location.href)) readAddress();
    else history.pushState(null, "", shown);
  });
  addEventListener("click", (event) => {
    const anchor = event.target.closest(`a[href^="${ROOT}"]`);
    if (!anchor || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    go(anchor.href);
  });
  readAddress();
}

function readAddress() {
  shown = new URL(location.href);
  const [section, ...rest] = location.pathname.slice(ROOT.length).split("/");
  route.section = section || "clients";
  route.parts = rest.filter(Boolean).map(decode);
  route.id = route.parts.join("/");
  route.params = Object.fromEntries(new URLSearchParams(location.search));
  redraw();
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // a percent sign that escapes nothing
  }
}
