// A log that is followed as it is written: of a task, or of a server.
import { html, useEffect, useLayoutEffect, useRef } from "../html.js";
import { sleep, streamText } from "../live/api.js";
import { redrawSoon } from "../live/redraw.js";

const CHARACTERS_MAX = 100_000;
const RECONNECT_MS = 3000;
const TERMINAL_CODES = /\x1b\[[0-9;?]*[A-Za-z]/g;

/** With `repeatsTail`, each new connection begins with the end of the log so far. */
export function Log({ label, path, query, repeatsTail }) {
  const box = useRef();
  const log = useRef({ text: "", problem: "", shown: "", isAtEnd: true }).current;

  useEffect(() => {
    const unmounted = new AbortController();
    if (!document.hidden) follow(log, { path, query, repeatsTail }, unmounted.signal);
    return () => unmounted.abort();
  }, [path, document.hidden]);

  // The text stands still for a reader who has scrolled up or selected some of it.
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && box.current?.contains(selection.anchorNode);
  if (log.isAtEnd && !isSelected) log.shown = log.text.replace(TERMINAL_CODES, "");
  useLayoutEffect(() => {
    box.current.scrollTop = box.current.scrollHeight;
  }, [log.shown]);

  function onScroll({ target }) {
    log.isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < 20;
    redrawSoon();
  }
  const note =
    log.problem || (!log.shown && "Nothing yet. Lines appear as they are written.");
  return html`
    <div
      class="log"
      role="log"
      aria-live="off"
      aria-label=${label}
      tabindex="0"
      ref=${box}
      onScroll=${onScroll}
    >
      <samp>${log.shown}</samp>
      <p class="faint">${note}</p>
    </div>
  `;
}

async function follow(log, { path, query, repeatsTail }, signal) {
  while (!signal.aborted) {
    let text = repeatsTail ? "" : log.text;
    try {
      for await (const piece of streamText(path, query, signal)) {
        text = (text + piece).slice(-CHARACTERS_MAX);
        log.text = text || log.text;
        log.problem = "";
        redrawSoon();
      }
    } catch (error) {
      if (signal.aborted) return;
      log.problem = error.status ? error.message : "The connection broke. Reconnecting…";
      redrawSoon();
    }
    await sleep(RECONNECT_MS);
  }
}
