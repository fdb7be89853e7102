// A table that is sorted by its column heads and shown a page at a time.
import { compareText, number } from "../format.js";
import { html, useState } from "../html.js";
import { go, route, setParams } from "../route.js";

const PAGE_ROWS = 50;

const compareValues = (a, b) => (typeof a === "string" ? compareText(a, b) : a - b);

/** The first `count` items in order, without sorting all of them. */
export function firstSorted(items, count, compare) {
  let first = [];
  let last;
  for (const item of items) {
    if (last && compare(item, last) >= 0) continue;
    first.push(item);
    if (first.length < 2 * count) continue;
    first = first.sort(compare).slice(0, count);
    last = first.at(-1);
  }
  return first.sort(compare).slice(0, count);
}

/**
 * A column is `{title, cell(row)}`, and may have a `look` (classes), a `head` in place of
 * its title, and a `value(row)` to sort by. Columns that are false are left out. Rows are
 * sorted by the parameter `sort` of the address, then by `order`. A click anywhere on a
 * row follows its `RowLink`.
 */
export function Table({ label, columns, rows, keyOf, order, isCurrent, empty }) {
  const [limit, setLimit] = useState(PAGE_ROWS);
  const shown = columns.filter(Boolean);
  const { sort = "" } = route.params;
  const nameOf = (column) => column.title.toLowerCase();
  const sorted = shown.find((one) => one.value && nameOf(one) === sort.replace(/^-/, ""));
  const sign = sort.startsWith("-") ? -1 : 1;
  const compare = sorted
    ? (a, b) => sign * compareValues(sorted.value(a), sorted.value(b)) || order(a, b)
    : order;

  function head(column) {
    const isSorted = column === sorted;
    const next = isSorted && sign > 0 ? `-${nameOf(column)}` : nameOf(column);
    const button = html`
      <button onClick=${() => setParams({ sort: next }, { replace: true })}>
        ${column.title}
      </button>
    `;
    const direction = isSorted ? (sign > 0 ? "ascending" : "descending") : null;
    return html`
      <th class=${column.look} aria-sort=${direction}>
        ${column.head ?? (column.value ? button : column.title)}
      </th>
    `;
  }
  const row = (record) => html`
    <tr key=${keyOf(record)} aria-current=${isCurrent?.(record)}>
      ${shown.map((column) => html`<td class=${column.look}>${column.cell(record)}</td>`)}
    </tr>
  `;
  const left = rows.length - limit;
  return html`
    <div class="table">
      <table aria-label=${label} hidden=${!rows.length}>
        <thead>
          <tr>${shown.map(head)}</tr>
        </thead>
        <tbody onClick=${followRow}>
          ${(compare ? firstSorted(rows, limit, compare) : rows.slice(0, limit)).map(row)}
        </tbody>
      </table>
      ${!rows.length && html`<p class="dim">${empty}</p>`}
      ${
        left > 0 &&
        html`
          <button class="more" onClick=${() => setLimit(limit + PAGE_ROWS)}>
            ${number(left)} more
          </button>
        `
      }
    </div>
  `;
}

export const RowLink = ({ href, children }) => html`
  <a class="row-link" href=${href}>${children}</a>
`;

export const nameColumn = (linkOf, labelOf = (one) => one.name) => ({
  title: "Name",
  look: "name",
  value: (one) => one.name,
  cell: (one) => html`<${RowLink} href=${linkOf(one)}>${labelOf(one)}<//>`,
});

function followRow({ target }) {
  if (target.closest("a, button, label, code") || !getSelection().isCollapsed) return;
  const anchor = target.closest("tr")?.querySelector(".row-link");
  if (anchor) go(anchor.href);
}
