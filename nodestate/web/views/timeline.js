// The last half hour below the map, with a tick where nodes changed their state.
// Pointing at a moment shows the fleet as it was; a click puts that into the address.
import { clock } from "../format.js";
import { html } from "../html.js";
import { past } from "../live/history.js";
import { setParams } from "../route.js";

const SPANS_MINUTES = [2, 10, 30];
const SLOTS = 150;
/** Of the changes in one slot, the last in this list gives the tick its hue. */
const SEVERITY = ["closed", "draining", "down"];

export function Timeline({ at, onPoint }) {
  const now = Date.now();
  const minutes =
    SPANS_MINUTES.find((span) => now - span * 60_000 < past.knownSince) ??
    SPANS_MINUTES.at(-1);
  const spanMs = minutes * 60_000;
  const start = now - spanMs;
  const position = (time) => `${Math.max(0, (100 * (time - start)) / spanMs)}%`;
  const known = (time) =>
    time >= now ? 0 : Math.round(Math.max(time, start, past.knownSince));
  const timeAt = (event) =>
    known(start + (spanMs * event.offsetX) / event.currentTarget.clientWidth);
  const pin = (time) => setParams({ at: time }, { replace: true });

  function onKeyDown(event) {
    const from = at || now;
    const to = {
      ArrowLeft: from - spanMs / 60,
      ArrowRight: from + spanMs / 60,
      Home: start,
      End: now,
    }[event.key];
    if (!to) return;
    event.preventDefault();
    pin(known(to));
  }

  function tick({ time, count, sign }) {
    const height = Math.min(24, 5 + 4 * Math.sqrt(count));
    return html`<i class="tick is-${sign}" style=${{ left: position(time), height }} />`;
  }
  return html`
    <div class="timeline">
      <span>${minutes} min ago</span>
      <div
        class="rail"
        role="slider"
        tabindex="0"
        aria-label="Look back"
        aria-valuemin=${-spanMs}
        aria-valuemax="0"
        aria-valuenow=${at && at - now}
        aria-valuetext=${at ? clock(at) : "now"}
        onPointerMove=${(event) => onPoint(timeAt(event))}
        onPointerLeave=${() => onPoint(0)}
        onClick=${(event) => pin(timeAt(event))}
        onKeyDown=${onKeyDown}
      >
        <i class="known" style=${{ left: position(past.knownSince) }} />
        ${ticksSince(start, spanMs / SLOTS).map(tick)}
        ${at > 0 && html`<i class="moment" style=${{ left: position(at) }} />`}
      </div>
      <button class=${at ? "link" : ""} onClick=${() => pin(0)}>now</button>
    </div>
  `;
}

function ticksSince(start, slotMs) {
  const ticks = [];
  for (const { topic, at, sign } of past.changes) {
    if (topic !== "Node" || at < start) continue;
    const time = at - (at % slotMs);
    if (!ticks.length || time > ticks.at(-1).time) ticks.push({ time, sign, count: 0 });
    const tick = ticks.at(-1);
    tick.count++;
    if (SEVERITY.indexOf(sign) > SEVERITY.indexOf(tick.sign)) tick.sign = sign;
  }
  return ticks;
}
