// A command in a task, shown in a terminal: xterm.js on one side, the WebSocket of
// `alloc exec` on the other.
import { openSocket } from "../live/api.js";
import { toBytes } from "../live/logs.js";
import { FitAddon } from "../vendor/xterm-fit.js";
import { Terminal } from "../vendor/xterm.js";

const SCROLLBACK_LINES_MAX = 5000;
/** A browser cannot slow a WebSocket down: of more than this, the oldest is dropped. */
const BACKLOG_BYTES_MAX = 256 << 10;
const INPUT_PIECE_BYTES = 16 << 10;
const KEEP_ALIVE_MS = 10_000;
const OSC_LINK = 8;
const DROPPED = "\x18\r\n[Output came faster than it can be shown. Some is left out.]\r\n";
const THEME = { background: "#0e1012", foreground: "#eceef0", cursor: "#eceef0" };

/** What xterm.js makes in place of `<style>`, which the content security policy forbids. */
class AdoptedStyle extends HTMLElement {
  #sheet = new CSSStyleSheet();
  set textContent(text) {
    this.#sheet.replaceSync(text);
  }
  connectedCallback() {
    document.adoptedStyleSheets.push(this.#sheet);
  }
  disconnectedCallback() {
    const isOther = (sheet) => sheet !== this.#sheet;
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter(isOther);
  }
}
customElements.define("adopted-style", AdoptedStyle);

/** Show a terminal that fills `box`, until its `dispose()`. */
export function openTerminal(box) {
  const terminal = new Terminal({
    fontFamily: getComputedStyle(box).getPropertyValue("--mono"),
    fontSize: 13,
    lineHeight: 1.2,
    minimumContrastRatio: 4.5,
    scrollback: SCROLLBACK_LINES_MAX,
    theme: THEME,
  });
  // Output makes no links. It reaches neither clipboard nor title: nothing here listens.
  terminal.parser.registerOscHandler(OSC_LINK, () => true);
  terminal.attachCustomKeyEventHandler(({ key, shiftKey, ctrlKey }) => {
    const isLeaving = key === "Tab" && shiftKey;
    const isCopying = key === "c" && ctrlKey && terminal.hasSelection();
    return !isLeaving && !isCopying;
  });
  const fit = new FitAddon();
  const sizes = new ResizeObserver(() => fit.fit());
  terminal.loadAddon(fit);
  terminal.loadAddon({
    activate: () => sizes.observe(box),
    dispose: () => sizes.disconnect(),
  });
  terminal.open(box);
  fit.fit();
  return terminal;
}

/**
 * Run the command that `path` and `query` name, and return the function that hangs up.
 * Unless that is called first, `onEnd` gets `{code}`, or `{reason}` if no exit code came;
 * the reason may be "".
 */
export function runCommand(terminal, { path, query, onEnd }) {
  const socket = openSocket(path, { ...query, tty: true });
  // What is typed while the socket opens is sent then.
  const early = [];
  function send(message) {
    if (socket.readyState === WebSocket.CONNECTING) early.push(message);
    else if (socket.readyState === WebSocket.OPEN) socket.send(JSON.stringify(message));
  }
  socket.addEventListener("open", () => early.splice(0).forEach(send));

  function type(bytes) {
    for (let at = 0; at < bytes.length; at += INPUT_PIECE_BYTES) {
      const piece = bytes.subarray(at, at + INPUT_PIECE_BYTES);
      send({ stdin: { data: btoa(String.fromCharCode(...piece)) } });
    }
  }
  const resize = ({ cols, rows }) => send({ tty_size: { width: cols, height: rows } });
  const listeners = [
    terminal.onData((text) => type(new TextEncoder().encode(text))),
    terminal.onBinary((text) => type(toBytes(text))),
    terminal.onResize(resize),
  ];
  resize(terminal);
  // Only a write finds a connection that has gone silently.
  const keepAlive = setInterval(send, KEEP_ALIVE_MS, {});

  const show = newWriter(terminal);
  let code = null;
  socket.onmessage = ({ data }) => {
    const { stdout, stderr, exited, result } = JSON.parse(data);
    for (const output of [stdout, stderr]) if (output?.data) show(atob(output.data));
    if (exited) code = result?.exit_code ?? 0;
  };
  socket.onclose = ({ reason }) => {
    hangUp();
    onEnd(code === null ? { reason } : { code });
  };
  function hangUp() {
    socket.onmessage = socket.onclose = null;
    socket.close();
    clearInterval(keepAlive);
    listeners.forEach((one) => one.dispose());
  }
  return hangUp;
}

/** Return `show(bytes as a string)`, which skips ahead if the terminal cannot keep up. */
function newWriter(terminal) {
  let waiting = "";
  let isBusy = false;
  function flush() {
    const bytes = toBytes(waiting);
    waiting = ""; // first: after a key, the terminal calls back at once
    isBusy = bytes.length > 0;
    if (isBusy) terminal.write(bytes, flush);
  }
  return (text) => {
    waiting += text;
    if (waiting.length > BACKLOG_BYTES_MAX) {
      waiting = DROPPED + waiting.slice(-BACKLOG_BYTES_MAX / 2);
    }
    if (!isBusy) flush();
  };
}
