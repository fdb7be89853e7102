// Numbers, times and lists as people read them.

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

export const number = NUMBER.format;
export const clock = CLOCK.format;
export const day = DAY.format;

/** Sorts "web2" before "web10". */
export const compareText = new Intl.Collator("en", { numeric: true }).compare;
export const byName = (a, b) => compareText(a.name, b.name);

export const plural = (count, one, many = `${one}s`) =>
  `${number(count)} ${count === 1 ? one : many}`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const percent = (share) => `${Math.round(share * 100)}%`;
export const shortId = (id) => id.slice(0, 8);
export const sum = (items, valueOf) =>
  items.reduce((total, item) => total + valueOf(item), 0);

/** The word for a node's state. The key `closed` is shown as the API calls it. */
export const stateName = (state) => (state === "closed" ? "ineligible" : state);

/** Join the parts that are there. */
export const join = (parts, separator = ", ") => parts.filter(Boolean).join(separator);

/** Hour and minute, with the day unless that is today. */
export function when(at) {
  const minute = clock(at).slice(0, 5);
  return day(at) === day(Date.now()) ? minute : `${day(at)} ${minute}`;
}

/** To the second, with the day unless that is today. */
export const moment = (at) => when(at) + clock(at).slice(5);

/** "web", "web and api", "web and 4 more": of an array or a set. */
export function some(names) {
  const [first, second] = names;
  const count = names.size ?? names.length;
  return count > 2
    ? `${first} and ${number(count - 1)} more`
    : join([first, second], " and ");
}

/** "512 B", "1.5 MiB". */
export function bytes(count) {
  const power = Math.min(3, Math.floor(Math.log2(count || 1) / 10));
  return `${number(count / 1024 ** power)} ${["B", "KiB", "MiB", "GiB"][power]}`;
}

/** "40 s", "12 min", "3 h", "9 days". */
export function span(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 100) return `${seconds} s`;
  if (seconds < 100 * 60) return `${Math.round(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${number(Math.round(seconds / 86_400))} days`;
}

export const hostPort = (host, port) =>
  join([host.includes(":") ? `[${host}]` : host, port], ":");
