// Where each node's tile goes. Groups stand in rows and columns, and tiles are as large
// as they can be while all of them fit. Lengths are CSS pixels.
import { byName, plural, sum } from "../format.js";
import { groupOf } from "../live/fleet.js";
import { NAME_WIDTH_MIN } from "./paint.js";

const TILE_WIDTH_MAX = 220;
const TILE_WIDTH_MIN = 3;
const TILE_HEIGHT_MAX = 112;
const NAMED_NODES_MAX = 60;
const GROUPS_MAX = 150;
const PARTS_MAX = 16;
const PART_HEAD = 22;
const ROOMY_GROUPS_MAX = 12;
const ROOMY = { head: 28, gap: 24, columnMin: 92 };
const TIGHT = { head: 20, gap: 10, columnMin: 52 };

function split(nodes, key) {
  const groups = Map.groupBy(nodes, (node) => groupOf(node, key));
  return [...groups].map(([name, nodes]) => ({ name, nodes })).sort(byName);
}

/** Group nodes by one key, and each group into parts by another if those are few. */
export function groupNodes(nodes, key, partKey) {
  const groups = split(nodes.toSorted(byName), key);
  if (groups.length > GROUPS_MAX) {
    const folded = groups.splice(GROUPS_MAX - 1);
    groups.push({
      name: plural(folded.length, "other"),
      nodes: folded.flatMap((group) => group.nodes),
      isFolded: true,
    });
  }
  const parts = groups.map((group) => split(group.nodes, partKey));
  const showsParts =
    parts.some((ofGroup) => ofGroup.length > 1) && parts.flat().length <= PARTS_MAX;
  return groups.map((group, position) => ({
    ...group,
    parts: showsParts ? parts[position] : [{ name: "", nodes: group.nodes }],
  }));
}

/** Place tiles and labels. The result is higher than asked only if nothing fits. */
export function layOut(groups, width, height, tileWidthMax = TILE_WIDTH_MAX) {
  const frames = framesOf(groups, width);
  const grids = frames.map((frame) => largestTiles(frame, height, tileWidthMax));
  const overflow = (grid) => Math.max(0, heightOf(grid) - height);
  const area = (grid) => grid.tileWidth * grid.tileHeight;
  grids.sort(
    (a, b) => overflow(a) - overflow(b) || hasNames(b) - hasNames(a) || area(b) - area(a),
  );
  const [best] = grids;
  return { width, isTight: best.spacing === TIGHT, ...place(best) };
}

/** The least height at which all tiles have room for names; 0 for a large fleet. */
export function heightForNames(groups, width) {
  if (sum(groups, (group) => group.nodes.length) > NAMED_NODES_MAX) return 0;
  const heights = [];
  for (const frame of framesOf(groups, width)) {
    for (let across = 1; hasNames(gridOf(frame, across)); across++) {
      heights.push(heightOf(gridOf(frame, across)));
    }
  }
  return heights.length ? Math.min(...heights) : 0;
}

const hasNames = (grid) => grid.tileWidth >= NAME_WIDTH_MIN;

/** The groups in rows, once for each number of columns that fits the width. */
function framesOf(groups, width) {
  const spacing = groups.length > ROOMY_GROUPS_MAX ? TIGHT : ROOMY;
  const columnsMax = Math.min(
    groups.length,
    (width + spacing.gap) / (spacing.columnMin + spacing.gap),
  );
  const frames = [];
  for (let columns = Math.max(1, Math.floor(columnsMax)); columns > 0; columns--) {
    const columnWidth = (width - spacing.gap * (columns - 1)) / columns;
    const rows = [];
    for (let first = 0; first < groups.length; first += columns) {
      rows.push(groups.slice(first, first + columns));
    }
    frames.push({ rows, spacing, columnWidth });
  }
  return frames;
}

/** A frame with `across` tiles in each line of a group. */
function gridOf(frame, across) {
  const gap = Math.max(1, Math.floor(Math.sqrt(frame.columnWidth / across) * 0.55));
  const tileWidth = Math.floor((frame.columnWidth + gap) / across) - gap;
  const tileHeight = Math.round(tileWidth * (tileWidth < 36 ? 0.85 : 0.5));
  return { ...frame, across, gap, tileWidth, tileHeight };
}

/** Put ever more tiles in a line until the grid fits, then let them grow in height. */
function largestTiles(frame, height, tileWidthMax) {
  for (let across = Math.ceil(frame.columnWidth / tileWidthMax); ; across++) {
    const grid = gridOf(frame, across);
    const { gap, tileWidth } = grid;
    if (heightOf(grid) > height && tileWidth > TILE_WIDTH_MIN) continue;
    // Widths are whole pixels, which may leave room for more tiles in a line.
    grid.across = Math.floor((frame.columnWidth + gap) / (tileWidth + gap));
    const tallest = Math.min(tileWidth, TILE_HEIGHT_MAX);
    while (
      grid.tileHeight < tallest &&
      heightOf({ ...grid, tileHeight: grid.tileHeight + 1 }) <= height
    ) {
      grid.tileHeight++;
    }
    return grid;
  }
}

const headOf = (part) => (part.name ? PART_HEAD : 0);

function partHeight(grid, part) {
  const lines = Math.ceil(part.nodes.length / grid.across);
  return headOf(part) + lines * (grid.tileHeight + grid.gap);
}

function rowHeight(grid, row) {
  const heights = row.map((group) => sum(group.parts, (part) => partHeight(grid, part)));
  return grid.spacing.head + Math.max(...heights) + grid.spacing.gap / 2;
}

const heightOf = (grid) => sum(grid.rows, (row) => rowHeight(grid, row));

function place(grid) {
  const { across, gap, tileWidth, tileHeight, columnWidth, spacing } = grid;
  const tiles = new Map();
  const heads = [];
  const partHeads = [];
  let top = 0;
  for (const row of grid.rows) {
    row.forEach((group, column) => {
      const left = Math.round(column * (columnWidth + spacing.gap));
      const width = across * (tileWidth + gap) - gap;
      heads.push({ group, box: { left, top, width } });
      let partTop = top + spacing.head;
      for (const part of group.parts) {
        if (part.name) partHeads.push({ part, box: { left, top: partTop, width } });
        part.nodes.forEach((node, position) => {
          const x = left + (position % across) * (tileWidth + gap);
          const y =
            partTop + headOf(part) + Math.floor(position / across) * (tileHeight + gap);
          tiles.set(node.id, { node, x, y, width: tileWidth, height: tileHeight });
        });
        partTop += partHeight(grid, part);
      }
    });
    top += rowHeight(grid, row);
  }
  return { tiles, heads, partHeads, height: top };
}

/** The tile for which `cost` is lowest, if that is below `limit`. */
export function nearestTile(layout, cost, limit = Infinity) {
  let nearest;
  for (const tile of layout.tiles.values()) {
    const own = cost(tile);
    if (own < limit) [nearest, limit] = [tile, own];
  }
  return nearest;
}
