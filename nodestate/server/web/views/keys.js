// The keyboard. A shortcut presses the element that names it in `aria-keyshortcuts`, so a
// key can do only what the page offers at that moment.
import { html, useRef } from "../html.js";
import { go } from "../route.js";

const KEYS = [
  ["/", "Find"],
  ["1 – 6", "Switch the view"],
  ["← ↑ ↓ →", "Move over the map"],
  ["Enter", "Show details"],
  ["Esc", "One step back"],
  ["c", "Close the node to new work"],
  ["o", "Open it, or stop its drain"],
  ["d", "Preview its drain"],
  ["h", "Hold it, so that it stays ineligible"],
  ["p", "Purge it, if it is down"],
  ["u", "Undo closing it"],
  ["t", "Light or dark"],
  ["?", "This list"],
];

export function onShortcut(event) {
  const { key, target } = event;
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return;
  const isTyped = target.matches("input:not([type=checkbox]), textarea, select");
  if (target.closest("dialog") || (isTyped && key !== "Escape")) return;
  // The last one is the innermost: Escape closes a form before the panel that it is in.
  const element = [
    ...document.querySelectorAll(`[aria-keyshortcuts="${CSS.escape(key)}"]`),
  ].at(-1);
  // In a field, Escape must not leave the whole page.
  if (isTyped && element?.matches(".trail a")) return;
  if (element) {
    event.preventDefault();
    if (element.matches("input")) element.focus();
    else element.click();
  } else if (key === "Escape" && location.search) {
    go(location.pathname);
  } else if (key.startsWith("Arrow")) {
    moveFocus(event);
  }
}

function moveFocus(event) {
  const stops = [
    ...document.querySelectorAll(
      ".stage canvas, .rows > a, .rows summary, .card-head, .row-link",
    ),
  ];
  const position = stops.indexOf(event.target);
  if (position < 0 && event.target.closest("main")) return;
  const step = event.key === "ArrowUp" || event.key === "ArrowLeft" ? -1 : 1;
  const next = stops[Math.max(0, position + step)];
  if (!next) return;
  event.preventDefault();
  next.focus();
}

export function KeyHelp() {
  const dialog = useRef();
  const row = ([key, text]) => html`
    <p class="line">
      <span class="grow">${text}</span>
      <kbd>${key}</kbd>
    </p>
  `;
  return html`
    <button
      class="icon optional"
      aria-label="Keyboard shortcuts"
      aria-keyshortcuts="?"
      onClick=${() => dialog.current.showModal()}
    >
      ?
    </button>
    <dialog
      ref=${dialog}
      aria-label="Keyboard shortcuts"
      onClick=${() => dialog.current.close()}
    >
      <h2>Keyboard shortcuts</h2>
      <div class="keys">${KEYS.map(row)}</div>
      <button class="button">Close</button>
    </dialog>
  `;
}
