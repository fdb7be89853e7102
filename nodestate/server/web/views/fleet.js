// The Fleet view: what is not normal, and where?
import {
  capitalize,
  compareText,
  join,
  moment,
  number,
  plural,
  stateName,
  sum,
} from "../format.js";
import { html, useMemo, useState } from "../html.js";
import { lazy } from "../lazy.js";
import { currentOrigin } from "../live/api.js";
import {
  fleet,
  groupingName,
  GROUPINGS,
  groupOf,
  isAiling,
  isInMaintenance,
  isMetaGrouping,
  listedJobs,
  META,
  metaKeys,
  nodeIdFor,
  nodeMatches,
  shareUsed,
  unplacedCount,
} from "../live/fleet.js";
import { fleetAt } from "../live/past.js";
import { isLeaderless, mayBeOld } from "../live/servers.js";
import { may } from "../live/session.js";
import { groupNodes } from "../map/layout.js";
import { FleetMap } from "../map/map.js";
import { link, route, setParams } from "../route.js";
import { Cards, CARDS_MAX } from "./cards.js";
import { RulePanel } from "./health.js";
import { NodeList } from "./nodes.js";
import { Overview } from "./overview.js";
import { Blank, Choice, Command, Sign, timeIn } from "./parts.js";
import { search } from "./search.js";
import { Timeline } from "./timeline.js";

const NodePanel = lazy(() => import("./node.js"), "NodePanel");
const HoldList = lazy(() => import("./held.js"), "HoldList");
const FleetOutages = lazy(() => import("./outages.js"), "FleetOutages");
const UNUSUAL_STATES = ["down", "draining", "closed"];
/** These get a chip only while some node is in them. */
const RARE_STATES = ["avoided", "starting"];
const UNREADY_STATES = [...UNUSUAL_STATES, ...RARE_STATES];
/** Parameters of the address and their values; the first is the default. */
const OPTIONS = {
  by: GROUPINGS,
  fill: ["cpu", "memory"],
  as: ["map", "list", "holds", "outages"],
};
const UNUSED_OPTIONS = new Map([
  [Cards, ["fill"]],
  [NodeList, ["fill"]],
  [FleetOutages, ["fill"]],
  [HoldList, ["by", "fill"]],
]);

/** The menu offers the most common keys; the address takes any. */
const META_KEYS_MAX = 200;

/** The key of the state that the address asks for. */
const chosenState = () =>
  route.params.state === "ineligible" ? "closed" : route.params.state;

function option(name) {
  const value = route.params[name];
  const isKnown = OPTIONS[name].includes(value) || (name === "by" && isMetaGrouping(value));
  return isKnown ? value : OPTIONS[name][0];
}

/** The filters by place in the address, each `[grouping, name of a group]`. */
const chosenPlaces = () =>
  Object.entries(route.params).filter(
    ([key, name]) => name && (GROUPINGS.includes(key) || isMetaGrouping(key)),
  );

export function FleetView() {
  if (!may.readNodes()) {
    return html`
      <${Blank} title="Your token may not read nodes">
        ${
          may.readJobs()
            ? html`<a class="link" href=${link("jobs")}>Show the jobs</a>`
            : html`<a class="link" href=${link("variables")}>Show the variables</a>`
        }
      <//>
    `;
  }
  const at = timeIn("at") < Date.now() ? timeIn("at") : 0;
  const showsPast = at || option("as") === "outages";
  if (!fleet.nodes.size && !showsPast) return html`<${FirstNode} />`;
  const { rule } = route.params;
  let side = html`<${Overview} at=${at} />`;
  const id = nodeIdFor(route.id);
  if (id) side = html`<${NodePanel} key=${id} id=${id} at=${at} />`;
  else if (rule && !at) side = html`<${RulePanel} key=${rule} name=${rule} />`;
  return html`<${Stage} pinnedAt=${at} />${side}`;
}

function FirstNode() {
  if (isLeaderless()) {
    return html`
      <${Blank} title="This server knows of no machine, and has no leader to ask" />
    `;
  }
  return html`
    <${Blank} title="The cluster runs. No machine has joined yet.">
      <p>Run this on a machine, and it appears here:</p>
      <${Command}
        text="nodestate node agent -address ${currentOrigin()} -data-dir nodestate-node"
      />
      <p class="dim">Add -raw-exec to let jobs run commands on it.</p>
      <p>Or bring in your list of machines, which need no agent:</p>
      <${Command}
        text="nodestate node register -external -file machines.csv -address ${currentOrigin()}"
      />
      <p>Or try it with twenty simulated ones:</p>
      <${Command} text="nodestate simulate-agents -nodes 20 -address ${currentOrigin()}" />
    <//>
  `;
}

function Stage({ pinnedAt }) {
  const { params } = route;
  const [pointedAt, setPointedAt] = useState(0);
  const at = pointedAt || pinnedAt;
  const then = fleetAt(at) ?? (pinnedAt ? { at, isUnread: true } : null);
  const stateOf = (node) =>
    then ? (then.nodes?.get(node.id)?.state ?? "absent") : node.state;
  // The past has today's places, so that no tile moves, and the nodes that have gone since.
  const gone = useMemo(
    () => [...(then?.nodes?.values() ?? [])].filter(({ id }) => !fleet.nodes.has(id)),
    [then?.nodes, fleet.layoutVersion],
  );
  const all = useMemo(
    () => [...fleet.nodes.values(), ...gone],
    [fleet.layoutVersion, gone.length && gone],
  );

  // A place (a datacenter, a rack) narrows the map. State and text dim the other tiles.
  const by = option("by");
  const places = chosenPlaces();
  const readsMeta = isMetaGrouping(by) || places.some(([key]) => isMetaGrouping(key));
  const [nodes, groups] = useMemo(() => {
    const isInPlace = (node) => places.every(([key, name]) => groupOf(node, key) === name);
    const inPlace = all.filter(isInPlace);
    return [inPlace, groupNodes(inPlace, by, by === "datacenter" ? "class" : "datacenter")];
  }, [all, by, JSON.stringify(places), readsMeta && fleet.metaVersion]);
  const text = (search.typed || params.q || "").trim().toLowerCase();
  const found = useMemo(
    () => new Set(nodes.filter((node) => nodeMatches(node, text))),
    [nodes, text, text && fleet.healthVersion, text && fleet.metaVersion],
  );

  const resource = option("fill");
  // The map of the past has no conditions.
  const isUnhealthy = (node) => !then && isAiling(node);
  function lookOf(node) {
    const state = stateOf(node);
    const wanted = chosenState() || state;
    const isWanted = wanted === "unhealthy" ? isUnhealthy(node) : state === wanted;
    return {
      state,
      isInMaintenance: isInMaintenance(then ? then.nodes?.get(node.id) : node),
      isUnhealthy: isUnhealthy(node),
      isWaitedFor: !then && node.waitedUntil > 0,
      isDimmed: !found.has(node) || !isWanted,
      share: then || node.isExternal ? null : shareUsed(node, resource),
    };
  }
  const headOf = (group) => html`
    <${GroupHead} group=${group} by=${by} stateOf=${stateOf} />
  `;
  let Nodes = nodes.length <= CARDS_MAX ? Cards : FleetMap;
  if (option("as") === "list" || !nodes.length) Nodes = NodeList;
  if (option("as") === "holds") Nodes = HoldList;
  if (option("as") === "outages") Nodes = FleetOutages;
  const showsPurged = (name) =>
    !places.length && !params.state && name.toLowerCase().includes(text);
  const filterKey = JSON.stringify([text, params.state]);
  // The outages have a time axis of their own, with another scale.
  const hasTimeline = Nodes !== FleetOutages;
  const counts = countStates(all, stateOf);
  const hasShares = !pinnedAt && nodes.some((node) => !node.isExternal);
  const unused = UNUSED_OPTIONS.get(Nodes) ?? (hasShares ? [] : ["fill"]);

  return html`
    <div class="stage ${then ? "past" : ""}">
      <div class="headline">
        <h1>${then ? pastHeadline(counts, then) : presentHeadline(counts)}</h1>
        ${pinnedAt > 0 && html`<a class="button main" href=${link("clients", route.id, { at: "" })}>Back to now</a>`}
      </div>
      ${then?.error && html`<p class="notice" role="alert">${capitalize(then.error.message)}.</p>`}
      <${Tools} counts=${{ ...countStates(found, stateOf), unhealthy: sum([...found], isUnhealthy) }} unused=${unused} />
      <${Nodes} ...${{ groups, by, lookOf, headOf, pinnedAt, showsPurged, filterKey }} selectedId=${nodeIdFor(route.id)} isPast=${Boolean(then)} />
      ${hasTimeline && html`<${Timeline} at=${at} pinnedAt=${pinnedAt} onPoint=${setPointedAt} />`}
    </div>
  `;
}

function countStates(nodes, stateOf) {
  const states = [...UNREADY_STATES, "ready", "absent"];
  const counts = Object.fromEntries(states.map((state) => [state, 0]));
  for (const node of nodes) counts[stateOf(node)]++;
  return counts;
}

const inWords = (counts, states) =>
  join(states.map((state) => counts[state] && `${number(counts[state])} ${stateName(state)}`));

function pastHeadline(counts, { at, error, isUnread }) {
  if (isUnread) return `Reading ${moment(at)}…`;
  if (error) return `${moment(at)} cannot be shown`;
  return `At ${moment(at)}: ${inWords(counts, [...UNREADY_STATES, "ready"]) || "no nodes"}`;
}

const presentHeadline = (counts) =>
  mayBeOld() ? `Last known: ${headline(counts).toLowerCase()}` : headline(counts);

function headline(counts) {
  const total = fleet.nodes.size;
  const all = plural(total, "node");
  const ofAll = (state) =>
    `${number(counts[state])} of ${all} ${counts[state] === 1 ? "is" : "are"} ${state}`;
  const unplaced = sum(listedJobs(), unplacedCount);
  const ailing = sum([...fleet.nodes.values()], isAiling);
  const trouble = join([
    counts.down
      ? ofAll("down")
      : ailing && `${plural(ailing, "node is", "nodes are")} unhealthy`,
    unplaced && `${plural(unplaced, "allocation has", "allocations have")} no place`,
  ]);
  if (trouble) return trouble;
  if (!total) return "The fleet has no nodes";
  if (counts.ready < total) return join([ofAll("ready"), inWords(counts, UNUSUAL_STATES)]);
  return total === 1 ? "The one node is ready" : `All ${all} are ready`;
}

function Tools({ counts, unused }) {
  const { params } = route;
  const chosen = chosenState();
  const ifAny = (state) => (counts[state] || chosen === state ? [state] : []);
  const rare = RARE_STATES.flatMap(ifAny);
  const states = [...ifAny("unhealthy"), ...UNUSUAL_STATES, ...rare, "ready"];
  const stateChip = (state) => html`
    <button
      key=${state}
      class="chip ${counts[state] ? "" : "none"}"
      aria-pressed=${chosen === state}
      onClick=${() => setParams({ state: chosen === state ? "" : stateName(state) })}
    >
      <${Sign} of=${state} />
      <strong>${number(counts[state])}</strong>
      ${stateName(state)}
    </button>
  `;
  const filterChip = (name) => html`
    <button class="chip" aria-pressed="true" onClick=${() => setParams({ [name]: "" })}>
      <span class="cut">${name === "q" ? `“${params.q}”` : `${groupingName(name)} ${params[name]}`}</span>
      <span aria-hidden="true">×</span>
    </button>
  `;
  const choice = ([name, options]) => html`
    <${Choice}
      label=${name === "fill" ? "reserved" : name}
      options=${options}
      value=${option(name)}
      onChoose=${(value) => setParams({ [name]: value })}
    >
      ${name === "by" && html`<${MetaChoice} by=${option("by")} />`}
    <//>
  `;
  return html`
    <div class="tools">
      <div class="chips" role="group" aria-label="Filters">
        ${states.map(stateChip)}
        ${params.q && filterChip("q")}
        ${chosenPlaces().map(([name]) => filterChip(name))}
      </div>
      <div class="choices">
        ${Object.entries(OPTIONS)
          .filter(([name]) => !unused.includes(name))
          .map(choice)}
      </div>
    </div>
  `;
}

function MetaChoice({ by }) {
  const keys = useMemo(metaKeys, [fleet.layoutVersion, fleet.metaVersion]);
  const offered = new Set(keys.slice(0, META_KEYS_MAX).map((key) => META + key));
  offered.delete(`${META}rack`); // it has a button
  const chosen = isMetaGrouping(by) ? by : "";
  if (chosen) offered.add(chosen);
  if (!offered.size) return null;
  const item = (one) => html`<option key=${one} value=${one}>${groupingName(one)}</option>`;
  return html`
    <select
      aria-label="Group by metadata"
      class=${chosen && "chosen"}
      value=${chosen}
      onChange=${(event) => setParams({ by: event.target.value })}
    >
      <option value="">metadata</option>
      ${[...offered].sort(compareText).map(item)}
    </select>
  `;
}

function GroupHead({ group, by, stateOf }) {
  const counts = countStates(group.nodes, stateOf);
  const count = (state) =>
    counts[state] > 0 &&
    html`<span class="count is-${state}">${number(counts[state])} ${stateName(state)}</span>`;
  const only = group.isFolded ? null : link("clients", route.id, { [by]: group.name });
  return html`
    <a class="cut" href=${only} title=${only && `Show only ${group.name}`}>${group.name}</a>
    <span class="size">${number(group.nodes.length - counts.absent)}</span>
    ${[...UNUSUAL_STATES, "avoided"].map(count)}
  `;
}
