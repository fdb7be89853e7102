// A text area turns every line end into LF. These keep the line ends of a text that is edited.

export const asInTextArea = (value) => value.replace(/\r\n?/g, "\n");

/** Put into `value` what was changed in its text area, which now has `text`. */
export function withEdit(value, text) {
  if (!value.includes("\r")) return text;
  const units = value.match(/\r\n|[^]/g);
  const before = asInTextArea(value);
  const shortest = Math.min(before.length, text.length);
  let [head, tail] = [0, 0];
  while (head < shortest && before[head] === text[head]) head++;
  while (head + tail < shortest && before.at(-1 - tail) === text.at(-1 - tail)) tail++;
  const start = units.slice(0, head).join("");
  const end = units.slice(units.length - tail).join("");
  const lineEnd = /\r\n?|\n/.exec(start + end)?.[0] ?? "\n";
  return start + text.slice(head, text.length - tail).replaceAll("\n", lineEnd) + end;
}
