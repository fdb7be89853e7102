// The fleet as one picture. Tiles are on a canvas; labels, rings and the tooltip are
// elements above it, so that they move without a repaint.
import { number, percent, plural, some, stateName, when } from "../format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../html.js";
import { shareUsed } from "../live/fleet.js";
import { past, RECENT_MAX } from "../live/past.js";
import { holderOf } from "../live/sentences.js";
import { go, nodeLink } from "../route.js";
import { theme } from "../theme.js";
import { heightForNames, layOut, nearestTile } from "./layout.js";
import { Painter } from "./paint.js";

const DIRECTIONS = {
  ArrowLeft: [-1, 0],
  ArrowRight: [1, 0],
  ArrowUp: [0, -1],
  ArrowDown: [0, 1],
};
const PULSE_MS = 1600;
const MOUSE_REACH = 3;
const FINGER_REACH = 20;
const TIP = { width: 270, height: 108 };

/** `lookOf(node)` says how a tile is painted, `headOf(group)` what stands above a group. */
export function FleetMap({ groups, tileWidthMax, ...props }) {
  const frame = useRef();
  const [{ width, height }, setSize] = useState({ width: 0, height: 0 });
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setSize(entry.contentRect));
    observer.observe(frame.current);
    return () => observer.disconnect();
  }, []);
  const layout = useMemo(
    () => (width >= 1 ? layOut(groups, Math.floor(width), height, tileWidthMax) : null),
    [groups, width, height],
  );
  const namesHeight = useMemo(
    () => heightForNames(groups, Math.floor(width)),
    [groups, width],
  );
  return html`
    <div class="map" ref=${frame} style=${{ "--names-height": `${namesHeight}px` }}>
      ${layout && html`<${Picture} layout=${layout} ...${props} />`}
    </div>
  `;
}

function Picture({ layout, lookOf, headOf, selectedId, isPast }) {
  const canvas = useRef();
  const painter = useRef();
  const [cursorId, setCursorId] = useState();
  const cursor = layout.tiles.get(cursorId);
  const selected = layout.tiles.get(selectedId);

  useLayoutEffect(() => {
    painter.current = new Painter(canvas.current, layout);
  }, [layout, theme(), devicePixelRatio]);
  useLayoutEffect(() => painter.current.paint(lookOf));

  const open = (tile) => tile && go(nodeLink(tile.node.id));

  function onKeyDown(event) {
    if (event.key === "Enter") open(cursor);
    if (!DIRECTIONS[event.key]) return;
    event.preventDefault();
    const next = neighbour(layout, cursor ?? selected, DIRECTIONS[event.key], lookOf);
    if (next) setCursorId(next.node.id);
  }

  return html`
    <div class="picture ${layout.isTight ? "tight" : ""}">
      <canvas
        ref=${canvas}
        tabindex="0"
        role="application"
        aria-label="Map of ${plural(layout.tiles.size, "node")}. Arrow keys move, Enter opens."
        style=${{ width: layout.width, height: layout.height, cursor: cursor && "pointer" }}
        onKeyDown=${onKeyDown}
        onClick=${(event) => open(tileAt(layout, event, lookOf))}
        onPointerMove=${(event) => setCursorId(tileAt(layout, event, lookOf)?.node.id)}
        onPointerLeave=${() => setCursorId()}
        onBlur=${() => setCursorId()}
      />
      ${layout.heads.map(
        ({ group, box }) => html`
          <div class="group-head" style=${box}>${headOf(group)}</div>
        `,
      )}
      ${layout.partHeads.map(
        ({ part, box }) => html`
          <div class="part-head cut" style=${box}>
            ${part.name} · ${number(part.nodes.length)}
          </div>
        `,
      )}
      ${!isPast && html`<${Pulses} layout=${layout} />`}
      ${[selected, cursor].map(
        (tile) => tile && html`<i class="ring" style=${boxOf(tile)} />`,
      )}
      <div aria-live="polite">
        ${
          cursor &&
          html`
            <${Tip} tile=${cursor} look=${lookOf(cursor.node)} canvas=${canvas.current} isPast=${isPast} />
          `
        }
      </div>
    </div>
  `;
}

const boxOf = ({ x, y, width, height }) => ({ left: x, top: y, width, height });

/** Tiles are small under a finger: it means a nearby node that is not ready, if any. */
function tileAt(layout, { offsetX, offsetY, pointerType }, lookOf) {
  const isFinger = pointerType === "touch";
  const distance = ({ x, y, width, height, node }) =>
    Math.max(0, x - offsetX, offsetX - x - width, y - offsetY, offsetY - y - height) +
    (isFinger && lookOf(node).state === "ready" ? FINGER_REACH / 2 : 0);
  return nearestTile(layout, distance, isFinger ? FINGER_REACH : MOUSE_REACH);
}

/** The next tile in a direction that the filters let through; without a start the first. */
function neighbour(layout, from, [right, down], lookOf) {
  return nearestTile(layout, (tile) => {
    if (lookOf(tile.node).isDimmed) return Infinity;
    if (!from) return 0;
    const ahead = (tile.x - from.x) * right + (tile.y - from.y) * down;
    const aside = Math.abs((tile.x - from.x) * down + (tile.y - from.y) * right);
    return ahead > 0 ? ahead + aside * 4 : Infinity;
  });
}

/** A ring runs out from a node that has just changed, unless too many have. */
function Pulses({ layout }) {
  const since = Date.now() - PULSE_MS;
  const recent = past.recent.filter(({ at, id }) => at > since && layout.tiles.has(id));
  if (recent.length > RECENT_MAX) return null;
  return recent.map(
    ({ id, at, sign }) => html`
      <i key=${id + at} class="pulse is-${sign}" style=${boxOf(layout.tiles.get(id))} />
    `,
  );
}

function Tip({ tile, look, canvas, isPast }) {
  const { node } = tile;
  const state = look.realState ?? look.state;
  const origin = canvas.getBoundingClientRect();
  const below = origin.top + tile.y + tile.height + 8;
  const style = {
    maxWidth: TIP.width,
    left: Math.min(origin.left + tile.x, innerWidth - TIP.width - 8),
    top: below + TIP.height > innerHeight ? origin.top + tile.y - TIP.height : below,
  };
  const used = (key) => percent(shareUsed(node, key));
  const owners = isPast ? [] : node.holds.map(holderOf);
  return html`
    <div class="tip" style=${style}>
      <p class="cut"><strong>${node.name}</strong></p>
      <p class="is-${state}">${stateName(state)}${owners.length > 0 && `, held by ${some(owners)}`}</p>
      ${look.isWaitedFor && html`<p class="is-down">waited for until ${when(node.waitedUntil)}</p>`}
      ${look.isUnhealthy && html`<p class="is-unhealthy cut">unhealthy: ${some(node.ailments)}</p>`}
      ${node.isExternal && html`<p class="dim cut">${node.address || "external"}</p>`}
      ${!isPast && !node.isExternal && html`<p class="dim">${used("cpu")} of CPU, ${used("memory")} of memory reserved</p>`}
    </div>
  `;
}
