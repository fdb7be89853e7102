// When nodes were down: one node's strip, and the fleet's strips on a common time axis.
import {
  byName,
  capitalize,
  clock,
  day,
  join,
  moment,
  number,
  plural,
  span,
  when,
} from "../format.js";
import { html, useEffect, useMemo, useState } from "../html.js";
import { useStyle } from "../lazy.js";
import { fleet, groupOf } from "../live/fleet.js";
import {
  barsOf,
  downMs,
  failures,
  isPlanned,
  lapses,
  peaksOf,
  planned,
  toOutage,
  unplanned,
  within,
} from "../live/outages.js";
import { timeParameter } from "../live/past.js";
import { session } from "../live/session.js";
import { nodeLink, route, setParams } from "../route.js";
import { Paged, Select, Sign, Unread, useRecord, useTicks } from "./parts.js";

useStyle("outages");

const DAY_MS = 86_400_000;
const RANGES = [
  { name: "day", ms: DAY_MS, labelHours: 6 },
  { name: "week", ms: 7 * DAY_MS, labelHours: 2 * 24 },
  { name: "month", ms: 30 * DAY_MS, labelHours: 7 * 24 },
];
/** Strips move on this often. The fleet's outages are read again no more often. */
const TICK_MS = 5000;
/** A label this near to an end of the axis has no room. */
const EDGE_SHARE = 0.06;
const GROUPS_AT_ONCE = 25;
const NODES_AT_ONCE = 20;
const OUTAGES_AT_ONCE = 4;
const KIND_WORDS = {
  up: "up",
  down: "down",
  lapsed: "lapsed TTL",
  maintenance: "maintenance",
  unrecorded: "unknown",
  absent: "not in the fleet",
};

const chosenRange = () =>
  RANGES.find(({ name }) => name === route.params.range) ?? RANGES[0];

/**
 * Read the chosen range up to `at`, or else up to now, and again when `version` changes.
 * Returns `{error}` until it has `{record, outages, period}`.
 */
function useOutages({ nodeId = "", at, version, ticks }) {
  const range = chosenRange();
  // The query is in the path, so that the answer for another range is never drawn.
  const path = useMemo(() => {
    const since = new Date(Math.max(0, (at || Date.now()) - range.ms)).toISOString();
    const query = new URLSearchParams({ since, until: timeParameter(at), node_id: nodeId });
    return `/v1/nodes/outages?${query}`;
  }, [nodeId, at, range]);
  const { record, error } = useRecord(path, {}, at || version);
  const readAt = useMemo(Date.now, [record]);
  const all = useMemo(() => record?.Outages.map(toOutage), [record]);
  return useMemo(() => {
    if (!record) return { error };
    // The answer stays true for as long as the event stream works and tells of no change.
    const ageMs = at ? 0 : Math.max(0, (session.lostAt || Date.now()) - readAt);
    const end = Date.parse(record.Until) + ageMs;
    const start = end - range.ms;
    const begins = Date.parse(record.TravelBegins.Time);
    const knownFrom = Math.min(Math.max(start, begins), end);
    const outages = within(all, { start: knownFrom, end });
    return { record, outages, period: { start, end, begins, knownFrom } };
  }, [record, error, ticks]);
}

function NoOutages({ error }) {
  const text = {
    429: "The server is busy with other reads of the past. The page keeps trying.",
    501: "Outages are read from the history, and this server keeps none.",
  }[error?.status];
  if (text) return html`<p class="dim">${text}</p>`;
  return html`<${Unread} what="the outages" error=${error} />`;
}

function RangeChoice({ at }) {
  const option = ({ name }) => [name, at ? `the ${name} before` : `last ${name}`];
  return html`
    <${Select}
      label="Range of outages"
      options=${RANGES.map(option)}
      value=${chosenRange().name}
      onChoose=${(range) => setParams({ range }, { replace: true })}
    />
  `;
}

// Words

function downWords(outages) {
  const totalMs = downMs(outages);
  function share(parts, words) {
    const ms = downMs(parts);
    return parts.length > 0 && `${ms === totalMs ? "all" : span(ms)} of it ${words}`;
  }
  return join([
    `Down for ${span(totalMs)} in ${plural(outages.length, "outage")}`,
    share(planned(outages), "for maintenance"),
    share(lapses(outages), "after a lapsed TTL"),
  ]);
}

function kindWords(outage) {
  const { isMaintenance, maintenanceTo, reason, status, cause } = outage;
  if (isPlanned(outage)) return join(["Maintenance", reason], ": ");
  if (isMaintenance) {
    const first = join([`Maintenance until ${when(maintenanceTo)}`, reason], ": ");
    return `${first}; then still ${status}`;
  }
  if (cause === "reported") return `Reported ${status}`;
  return join([capitalize(status), cause === "ttl" && "not heard of within its TTL"], ": ");
}

function timeWords({ from, to, isPurged }, period) {
  const first = from === -Infinity ? `before ${moment(period.begins)}` : moment(from);
  if (to > period.end) return `since ${first}`;
  const isOneDay = day(Math.max(from, period.begins)) === day(to);
  const last = isOneDay ? clock(to) : `${day(to)} ${clock(to)}`;
  return join([`${first} to ${last}`, isPurged && "then purged"]);
}

function Summary({ text, period }) {
  const limit =
    period.begins > period.start && ` Nothing is known before ${when(period.begins)}.`;
  return html`<p>${text || "No outage is recorded"}.<span class="dim">${limit}</span></p>`;
}

// Drawing

const shareOf = (at, { start, end }) => (at - start) / (end - start);

/** Round local times of a period, for the labels of its axis. */
function roundTimes(period) {
  const times = [];
  const date = new Date(period.start);
  date.setHours(0, 0, 0, 0);
  while (date < period.end) {
    const share = shareOf(date, period);
    if (share > EDGE_SHARE && share < 1 - EDGE_SHARE) times.push(date.getTime());
    date.setHours(date.getHours() + chosenRange().labelHours);
  }
  return times;
}

function Axis({ period }) {
  function label(at) {
    const minute = clock(at).slice(0, 5);
    const left = `${100 * shareOf(at, period)}%`;
    return html`<span style=${{ left }}>${minute === "00:00" ? day(at) : minute}</span>`;
  }
  return html`<span class="strip-axis" aria-hidden="true">${roundTimes(period).map(label)}</span>`;
}

/**
 * The outages of `size` nodes: a bar is as high as the share of them that was down.
 * `grounds`, each `{kind, start, end}`, lie below the bars. Words beside it say the same.
 */
function Strip({ outages, period, size = 1, grounds = [] }) {
  const bars = useMemo(() => {
    const ofKind = (kind, some) => barsOf(some, period).map((bar) => ({ ...bar, kind }));
    // Each kind covers the bars before it, so what stays in sight of a bar is its own kind.
    return [
      ...ofKind("maintenance", planned(outages).length ? outages : []),
      ...ofKind("lapsed", lapses(outages).length ? unplanned(outages) : []),
      ...ofKind("down", failures(outages)),
    ];
  }, [outages, period]);
  function part({ kind, start, end, count = size }) {
    const style = {
      "--start": `${100 * shareOf(start, period)}%`,
      "--end": `${100 * shareOf(end, period)}%`,
      "--share": `${(100 * count) / size}%`,
    };
    return end > start && html`<i class=${kind} style=${style} />`;
  }
  const rule = (at) => html`<b style=${{ left: `${100 * shareOf(at, period)}%` }} />`;
  const unknown = { kind: "unrecorded", start: period.start, end: period.knownFrom };
  return html`
    <span class="strip" aria-hidden="true">
      ${roundTimes(period).map(rule)}
      ${[unknown, ...grounds, ...bars].map(part)}
    </span>
  `;
}

function Legend({ outages, period, grounds = [] }) {
  const kinds = new Set(grounds.map(({ kind }) => kind));
  if (failures(outages).length) kinds.add("down");
  if (lapses(outages).length) kinds.add("lapsed");
  if (planned(outages).length) kinds.add("maintenance");
  if (period.knownFrom > period.start) kinds.add("unrecorded");
  const item = ([kind, words]) =>
    kinds.has(kind) && html`<span><i class=${kind} />${words}</span>`;
  return html`<p class="strip-legend" aria-hidden="true">${Object.entries(KIND_WORDS).map(item)}</p>`;
}

// One node

/** Tells `onLasting` of the outage that has not ended, or that there is none. */
export function NodeOutages({ id, at, purgedAt, onLasting }) {
  const ticks = useTicks(TICK_MS);
  const version = fleet.nodes.get(id)?.statusVersion;
  const read = useOutages({ nodeId: id, at, version, ticks });
  useEffect(() => {
    onLasting(read.outages?.find(({ to }) => to > read.period.end));
  }, [read.record]);
  const Content = read.record ? NodeStrip : NoOutages;
  return html`
    <section class="node-outages">
      <header>
        <h3>Outages</h3>
        ${read.error?.status !== 501 && html`<${RangeChoice} at=${at} />`}
      </header>
      <${Content} ...${read} purgedAt=${purgedAt} />
    </section>
  `;
}

/** When a node was in the fleet, and when not. */
function groundsOf({ record, outages, period, purgedAt }) {
  const { knownFrom, end } = period;
  const clamp = (at) => Math.min(Math.max(at, knownFrom), end);
  const [joined] = Object.values(record.Joined);
  const joinedAt = clamp(joined ? Date.parse(joined) : 0);
  const leftAt = clamp(purgedAt || end);
  // Of a node that was purged and joined again, only the last joining is known.
  const wasThereBefore = joinedAt === end || outages.some(({ start }) => start < joinedAt);
  const grounds = [
    { kind: wasThereBefore ? "unrecorded" : "absent", start: knownFrom, end: joinedAt },
    { kind: "up", start: joinedAt, end: leftAt },
    { kind: "absent", start: leftAt, end },
  ];
  return grounds.filter((one) => one.end > one.start);
}

function NodeStrip(read) {
  const { outages, period } = read;
  const grounds = groundsOf(read);
  function row(outage) {
    const knownMs = outage.end - Math.max(outage.from, period.begins);
    return html`
      <div class="item">
        <${Sign} of=${isPlanned(outage) ? "closed" : "down"} />
        <span>${kindWords(outage)}</span>
        <span>${outage.from === -Infinity && "at least "}${span(knownMs)}</span>
        <p>${timeWords(outage, period)}</p>
      </div>
    `;
  }
  return html`
    <${Summary} text=${outages.length > 0 && downWords(outages)} period=${period} />
    <${Strip} ...${{ outages, period, grounds }} />
    <${Axis} period=${period} />
    <${Legend} ...${{ outages, period, grounds }} />
    <${Paged} items=${outages.toReversed()} step=${OUTAGES_AT_ONCE} row=${row} />
  `;
}

// The fleet

/** `showsPurged(name)` filters the purged nodes, of which only the name is known. */
export function FleetOutages({ groups, by, lookOf, pinnedAt, showsPurged, filterKey }) {
  const ticks = useTicks(TICK_MS);
  const version = useMemo(() => fleet.statusVersion, [ticks]);
  const { outages = [], period, error } = useOutages({ at: pinnedAt, version, ticks });
  const shown = useMemo(() => {
    const nodes = groups.flatMap((group) => group.nodes);
    return groupOutages(outages, period, { nodes, by, lookOf, showsPurged });
  }, [period, groups, filterKey]);
  const all = useMemo(() => shown.flatMap((group) => group.outages), [shown]);
  const nodeCount = shown.flatMap((group) => group.rows).length;
  const text =
    nodeCount > 0 && `${plural(all.length, "outage")} of ${plural(nodeCount, "node")}`;
  const startsOpen = shown.length === 1 || nodeCount <= NODES_AT_ONCE;
  const row = (group) =>
    html`<${Group} key=${group.key} ...${{ group, period, startsOpen }} />`;
  const chart = html`
    <div class="outage-rows">
      <div class="outage-row head"><${Axis} period=${period} /></div>
      <${Paged} items=${shown} step=${GROUPS_AT_ONCE} row=${row} />
    </div>
    <footer>
      <${Legend} outages=${all} period=${period} />
      <p>A group's bar is as high as the share of its nodes that were down.</p>
    </footer>
  `;
  return html`
    <section class="fleet-outages" aria-label="Outages">
      <header>
        ${period ? html`<${Summary} text=${text} period=${period} />` : html`<${NoOutages} error=${error} />`}
        ${error?.status !== 501 && html`<${RangeChoice} at=${pinnedAt} />`}
      </header>
      ${nodeCount > 0 && chart}
    </section>
  `;
}

/** The groups that had outages, first the one in which the most nodes failed at once. */
function groupOutages(all, period, { nodes, by, lookOf, showsPurged }) {
  const byNode = Map.groupBy(all, (one) => one.nodeId);
  function toGroup(name, members, size) {
    const rows = members.map((node) => {
      const outages = byNode.get(node.id);
      return { id: node.id, name: node.name, outages, ms: downMs(outages) };
    });
    rows.sort((a, b) => b.ms - a.ms || byName(a, b));
    const outages = rows.flatMap((row) => row.outages);
    const peak = Math.max(...peaksOf(outages, period));
    const failedPeak = Math.max(...peaksOf(failures(outages), period));
    const lapsedPeak = Math.max(...peaksOf(lapses(outages), period));
    const key = `${by}=${name}`;
    return { key, name, size, rows, outages, peak, failedPeak, lapsedPeak };
  }

  const groups = [];
  for (const [name, members] of Map.groupBy(nodes, (node) => groupOf(node, by))) {
    const shown = members.filter((node) => byNode.has(node.id) && !lookOf(node).isDimmed);
    if (shown.length) groups.push(toGroup(name, shown, members.length));
  }
  groups.sort(
    (a, b) => b.failedPeak - a.failedPeak || b.lapsedPeak - a.lapsedPeak || byName(a, b),
  );

  const placed = new Set(nodes.map((node) => node.id));
  const purged = [];
  for (const [id, [{ name }]] of byNode) {
    if (!placed.has(id) && showsPurged(name)) purged.push({ id, name });
  }
  if (purged.length) {
    groups.push({ ...toGroup("purged nodes", purged, purged.length), key: "purged" });
  }
  return groups;
}

function Group({ group, period, startsOpen }) {
  const [choice, setChoice] = useState(null);
  const isOpen = choice ?? startsOpen;
  const row = (node) => html`<${NodeRow} key=${node.id} node=${node} period=${period} />`;
  return html`
    <div class="outage-group">
      <button class="outage-row" aria-expanded=${isOpen} onClick=${() => setChoice(!isOpen)}>
        <strong class="cut" title=${group.name}>${group.name}</strong>
        <${Strip} outages=${group.outages} period=${period} size=${group.size} />
        <span class="note">${number(group.peak)} of ${number(group.size)} at once</span>
      </button>
      ${isOpen && html`<${Paged} items=${group.rows} step=${NODES_AT_ONCE} row=${row} />`}
    </div>
  `;
}

function NodeRow({ node: { id, name, outages, ms }, period }) {
  const title = useMemo(() => {
    const latest = outages.slice(-OUTAGES_AT_ONCE).reverse();
    const lines = latest.map((one) => `${kindWords(one)}, ${timeWords(one, period)}`);
    return [name, downWords(outages), ...lines].join("\n");
  }, [outages]);
  const times = outages.length > 1 && `${number(outages.length)} times`;
  return html`
    <a class="outage-row" href=${nodeLink(id)} title=${title} aria-current=${id === route.id}>
      <span class="cut">${name}</span>
      <${Strip} outages=${outages} period=${period} />
      <span class="note">${join([times, span(ms)])}</span>
    </a>
  `;
}
