// The address holds the view, the record that is open and the filters, so that it can be
// sent to somebody. The paths are those of Nomad's UI, which `nomad ui` prints.
import { redraw } from "./live/redraw.js";

const ROOT = "/ui/";
export const route = { section: "", id: "", params: {} };

/** The address of a view or record. Within a section the parameters carry over. */
export function link(section, id = "", changes = {}) {
  const params = { ...(section === route.section && route.params), ...changes };
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value));
  const tail = id && `/${encodeURIComponent(id).replaceAll("%40", "@")}`;
  return ROOT + section + tail + (query.size ? `?${query}` : "");
}

export const nodeLink = (id) => link("clients", id);
export const jobLink = (key) => link("jobs", key);
export const allocationLink = (id) => link("allocations", id);

export function go(address, { replace = false } = {}) {
  if (replace) history.replaceState(null, "", address);
  else history.pushState(null, "", address);
  readAddress();
}

export function setParams(changes, options) {
  go(link(route.section, route.id, changes), options);
}

export function startRouting() {
  addEventListener("popstate", readAddress);
  addEventListener("click", (event) => {
    const anchor = event.target.closest(`a[href^="${ROOT}"]`);
    if (!anchor || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    go(anchor.href);
  });
  readAddress();
}

function readAddress() {
  const [section, ...rest] = location.pathname.slice(ROOT.length).split("/");
  route.section = section || "clients";
  route.id = rest.filter(Boolean).map(decode).join("/");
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
