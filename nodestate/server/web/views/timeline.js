// The past below the map, with a tick where nodes changed their state. Pointing at a moment
// shows the fleet as it was; letting go puts that into the address.
import { capitalize, moment } from "../format.js";
import { html } from "../html.js";
import { addTurn, past } from "../live/past.js";
import { route, setParams } from "../route.js";
import { Select } from "./parts.js";

const SPANS_MINUTES = Object.entries({
  "2 min": 2,
  "10 min": 10,
  "30 min": 30,
  "2 h": 120,
  "6 h": 360,
  "1 day": 1440,
  "7 days": 10_080,
  "30 days": 43_200,
});
const DEFAULT_MINUTES_MAX = 1440;
const SLOTS = 150;
const KEY_STEPS = 20;
/** A pointer this near to a tick means the tick. */
const SNAP_PIXELS = 4;

/** The spans that are worth choosing, each `[words, minutes]`, and the one that is shown. */
function spans(now, pinnedAt) {
  const minutesSince = (at) => (now - at) / 60_000;
  const whole = minutesSince(past.begins?.at ?? now);
  const all = [...SPANS_MINUTES, ["all", whole]];
  const offered = all.slice(0, all.findIndex(([, minutes]) => minutes >= whole) + 1);
  const chosen = offered.find(([words]) => words === route.params.span)?.[1];
  const needed = Math.max(chosen ?? DEFAULT_MINUTES_MAX, minutesSince(pinnedAt || now));
  return [offered, offered.find(([, minutes]) => minutes >= needed) ?? offered.at(-1)];
}

export function Timeline({ at, pinnedAt, onPoint }) {
  if (past.error && !past.begins) {
    return html`<p class="timeline">No looking back. ${capitalize(past.error.message)}.</p>`;
  }
  const now = Date.now();
  const [offered, [span, minutes]] = spans(now, pinnedAt);
  const spanMs = minutes * 60_000;
  const start = now - spanMs;
  const first = Math.max(start, past.begins?.at ?? now);
  const ticks = [];
  for (const turn of past.turns) if (turn.at >= first) addTurn(ticks, turn, spanMs / SLOTS);
  const position = (time) =>
    `${Math.min(100, Math.max(0, (100 * (time - start)) / spanMs))}%`;
  const known = (time) => (time >= now ? 0 : Math.ceil(Math.max(time, first)));
  const pin = (time, changes) => setParams({ at: time, ...changes }, { replace: true });

  function timeAt({ offsetX, currentTarget: { clientWidth } }) {
    const time = start + (spanMs * offsetX) / clientWidth;
    const distance = (tick) => (Math.abs(tick.at - time) * clientWidth) / spanMs;
    const [near] = ticks.toSorted((a, b) => distance(a) - distance(b));
    return known(near && distance(near) <= SNAP_PIXELS ? near.at : time);
  }

  function onKeyDown(event) {
    const from = at || now;
    const to = {
      ArrowLeft: ticks.findLast((tick) => tick.at < from)?.at ?? from - spanMs / KEY_STEPS,
      ArrowRight: ticks.find((tick) => tick.at > from)?.at ?? now,
      PageDown: from - spanMs / KEY_STEPS,
      PageUp: from + spanMs / KEY_STEPS,
      Home: start,
      End: now,
    }[event.key];
    if (!to) return;
    event.preventDefault();
    onPoint(0);
    pin(known(to));
  }

  function tick({ at: time, count, sign }) {
    const height = Math.min(24, 5 + 4 * Math.sqrt(count));
    return html`<i class="tick is-${sign}" style=${{ left: position(time), height }} />`;
  }
  return html`
    <div class="timeline">
      <${Select}
        label="How far back"
        options=${offered.map(([words]) => [words, words])}
        value=${span}
        onChoose=${(words) => pin(0, { span: words })}
      />
      <div
        class="rail"
        role="slider"
        tabindex="0"
        aria-label="Look back"
        aria-valuemin=${-Math.ceil(spanMs)}
        aria-valuemax="0"
        aria-valuenow=${at && Math.max(at, start) - now}
        aria-valuetext=${at ? moment(at) : "now"}
        onPointerMove=${(event) => onPoint(timeAt(event))}
        onPointerLeave=${() => onPoint(0)}
        onPointerUp=${(event) => event.button || pin(timeAt(event))}
        onKeyDown=${onKeyDown}
      >
        <i class="known" style=${{ left: position(first) }} />
        <i class="ticked" style=${{ left: position(Math.max(first, past.turnsFrom)) }} />
        ${ticks.map(tick)}
        ${at > 0 && html`<i class="moment" style=${{ left: position(at) }} />`}
      </div>
      <button class=${at ? "link" : ""} onClick=${() => pin(0)}>now</button>
    </div>
  `;
}
