// The page is drawn at once for what the user does, and at a bounded rate for what the
// cluster does.

const REDRAW_MS = 250;
let draw = () => {};
let timer = 0;
let drawnAt = 0;

export function onRedraw(callback) {
  draw = callback;
}

export function redraw() {
  clearTimeout(timer);
  timer = 0;
  drawnAt = performance.now();
  draw();
}

export function redrawSoon() {
  timer ||= setTimeout(redraw, drawnAt + REDRAW_MS - performance.now());
}
