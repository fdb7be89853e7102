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

/** Join the parts that are there. */
export const join = (parts, separator = ", ") => parts.filter(Boolean).join(separator);

/** Hour and minute, with the day unless that is today. */
export function when(at) {
  const minute = clock(at).slice(0, 5);
  return day(at) === day(Date.now()) ? minute : `${day(at)} ${minute}`;
}

/** "web", "web and api", "web and 4 more": of an array or a set. */
export function some(names) {
  const [first, second] = names;
  const count = names.size ?? names.length;
  return count > 2
    ? `${first} and ${number(count - 1)} more`
    : join([first, second], " and ");
}
