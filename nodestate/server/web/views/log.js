// A log that is followed as it is written: of a task, of several, or of a server.
import { html, useEffect, useLayoutEffect, useRef } from "../html.js";
import { sleep, streamText } from "../live/api.js";
import { toBytes, withoutCodes } from "../live/logs.js";
import { redrawSoon } from "../live/redraw.js";

export const LINES_MAX = 2000;
const CHARACTERS_MAX = 100_000;
const RECONNECT_MS = 3000;
const FRAME_DATA = /"Data":\s*"([^"]*)"/g;

/** The last lines of one log or several, each `{key, source, text}`. */
class Tail {
  lines = [];
  /** By source, the line that has not ended yet. */
  #open = new Map();
  #count = 0;

  add(source, piece) {
    const texts = piece.slice(-CHARACTERS_MAX).split("\n");
    if (piece.length > CHARACTERS_MAX) this.#open.delete(source);
    texts.forEach((text, position) => {
      const isEnded = position < texts.length - 1;
      if (!text && !isEnded) return;
      let line = this.#open.get(source);
      if (!line) this.lines.push((line = { key: this.#count++, source, text: "" }));
      line.text = (line.text + text).slice(-CHARACTERS_MAX);
      if (isEnded) this.#open.delete(source);
      else this.#open.set(source, line);
    });
    let size = 0;
    const isBeyond = ({ text }, position) =>
      (size += text.length) > CHARACTERS_MAX || this.lines.length - position > LINES_MAX;
    for (const line of this.lines.splice(0, this.lines.findLastIndex(isBeyond) + 1)) {
      if (this.#open.get(line.source) === line) this.#open.delete(line.source);
    }
  }
}

/**
 * Yield the pieces of one log, as `useLog` takes them. The log is read in JSON frames: plain
 * text has no heartbeats, so a proxy would cut a quiet log off.
 */
export async function* framedPieces(path, query, signal) {
  const decoder = new TextDecoder();
  let rest = "";
  for await (const received of streamText(path, query, signal)) {
    rest += received;
    // Agents put nothing between frames. `Data` is base64, so a cut at a brace spares it.
    const end = rest.lastIndexOf("}") + 1;
    let text = "";
    for (const [, data] of rest.slice(0, end).matchAll(FRAME_DATA)) {
      text += decoder.decode(toBytes(atob(data)), { stream: true });
    }
    rest = rest.slice(end);
    yield { text };
  }
}

/**
 * Follow what `open(signal)` yields, `{source, text, failure}`, and begin again when
 * `version` changes. With `repeatsTail`, a connection begins with the end of the log so far.
 * Returns `{tail, problem, failures}`; the failures are by source.
 */
export function useLog(open, version, repeatsTail) {
  const log = useRef({ tail: new Tail(), problem: "", failures: new Map() }).current;
  useEffect(() => {
    const unmounted = new AbortController();
    if (!document.hidden) follow(log, open, repeatsTail, unmounted.signal);
    return () => unmounted.abort();
  }, [version, document.hidden]);
  return log;
}

async function follow(log, open, repeatsTail, signal) {
  while (!signal.aborted) {
    const tail = repeatsTail ? new Tail() : log.tail;
    const failures = new Map();
    try {
      for await (const { source, text, failure } of open(signal)) {
        if (failure) failures.set(source, failure);
        if (text) (log.tail = tail).add(source, text);
        Object.assign(log, { problem: "", failures });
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

export const NOTHING_YET = "Nothing yet. Lines appear as they are written.";

export function Log({ label, path }) {
  const log = useLog((signal) => framedPieces(path, {}, signal), path, false);
  const { lines } = log.tail;
  const note = log.problem || (!lines.length && NOTHING_YET);
  return html`<${LogBox} label=${label} lines=${lines} note=${note} />`;
}

/** Lines in a box that stays at their end. `row(line)` draws one; `topic` is what they are. */
export function LogBox({ label, lines, note, topic, row = ({ text }) => text }) {
  const box = useRef();
  const own = useRef({ isAtEnd: true }).current;

  // The text stands still for a reader who has scrolled up or selected some of it.
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && box.current?.contains(selection.anchorNode);
  if (own.topic !== topic || (own.isAtEnd && !isSelected)) {
    own.topic = topic;
    own.end = [lines.length, lines.at(-1)?.key, lines.at(-1)?.text.length].join();
    own.shown = lines.map(
      (line) =>
        html`<span key=${line.key}>${row({ ...line, text: withoutCodes(line.text) })}</span>`,
    );
  }
  useLayoutEffect(() => {
    box.current.scrollTop = box.current.scrollHeight;
  }, [topic, own.end]);

  function onScroll({ target }) {
    own.isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < 20;
    redrawSoon();
  }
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
      <samp>${own.shown}</samp>
      <p class="faint">${note}</p>
    </div>
  `;
}
