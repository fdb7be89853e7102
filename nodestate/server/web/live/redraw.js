// The page is drawn at once for what the user does, and at a bounded rate for what the
// cluster does.

const REDRAW_MS = 250;
/** A view that is slow to draw is drawn less often, so that it still answers the user. */
const DRAWING_SHARE_MAX = 0.2;
let draw = () => {};
let timer = 0;
let nextAt = 0;
let isDrawing = false;

export function onRedraw(callback) {
  draw = callback;
}

export function redraw() {
  // Preact runs an effect that is still due in the middle of the next drawing. If that
  // effect drew at once, the view would keep what it shows for ever.
  if (isDrawing) return queueMicrotask(redraw);
  clearTimeout(timer);
  timer = 0;
  const startedAt = performance.now();
  isDrawing = true;
  try {
    draw();
  } finally {
    isDrawing = false;
  }
  const drawMs = performance.now() - startedAt;
  nextAt = startedAt + Math.max(REDRAW_MS, drawMs / DRAWING_SHARE_MAX);
}

export function redrawSoon() {
  timer ||= setTimeout(redraw, nextAt - performance.now());
}
