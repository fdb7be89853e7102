// The Fleet view: what is not normal, and where?
import { clock, join, number, plural, sum } from "../format.js";
import { html, useMemo, useState } from "../html.js";
import { currentOrigin } from "../live/api.js";
import {
  fleet,
  GROUPINGS,
  listedJobs,
  nodeMatches,
  shareUsed,
  unplacedCount,
} from "../live/fleet.js";
import { past, statesAt } from "../live/history.js";
import { isLeaderless } from "../live/servers.js";
import { may } from "../live/session.js";
import { groupNodes } from "../map/layout.js";
import { FleetMap } from "../map/map.js";
import { link, route, setParams } from "../route.js";
import { Cards, CARDS_MAX } from "./cards.js";
import { NodePanel } from "./node.js";
import { NodeList } from "./nodes.js";
import { Overview } from "./overview.js";
import { Blank, Choice, Command, Sign } from "./parts.js";
import { search } from "./search.js";
import { Timeline } from "./timeline.js";

const UNUSUAL_STATES = ["down", "draining", "closed"];
/** Parameters of the address and their values; the first is the default. */
const OPTIONS = { by: GROUPINGS, fill: ["cpu", "memory"], as: ["map", "list"] };
const UNUSED_OPTIONS = new Map([
  [Cards, ["fill"]],
  [NodeList, ["by", "fill"]],
]);

const option = (name) =>
  OPTIONS[name].find((value) => value === route.params[name]) ?? OPTIONS[name][0];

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
  if (!fleet.nodes.size) return html`<${FirstNode} />`;
  return html`
    <${Stage} />
    ${route.id ? html`<${NodePanel} key=${route.id} id=${route.id} />` : html`<${Overview} />`}
  `;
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
      <p>Or try it with twenty simulated ones:</p>
      <${Command} text="nodestate simulate-agents -nodes 20 -address ${currentOrigin()}" />
    <//>
  `;
}

function Stage() {
  const { params } = route;
  const [pointedAt, setPointedAt] = useState(0);
  const pinnedAt =
    params.at >= past.knownSince && params.at < Date.now() ? Number(params.at) : 0;
  const at = pointedAt || pinnedAt;
  const stateOf = at ? statesAt(at) : (node) => node.state;

  // A place (a datacenter, a rack) narrows the map. State and text dim the other tiles.
  const by = option("by");
  const [nodes, groups] = useMemo(() => {
    const isInPlace = (node) =>
      GROUPINGS.every((key) => !params[key] || node[key] === params[key]);
    const inPlace = [...fleet.nodes.values()].filter(isInPlace);
    return [inPlace, groupNodes(inPlace, by, by === "datacenter" ? "class" : "datacenter")];
  }, [fleet.layoutVersion, by, ...GROUPINGS.map((key) => params[key])]);
  const text = (search.typed || params.q || "").trim().toLowerCase();
  const found = useMemo(
    () => new Set(nodes.filter((node) => nodeMatches(node, text))),
    [nodes, text],
  );

  const resource = option("fill");
  function lookOf(node) {
    const state = stateOf(node);
    const isDimmed = !found.has(node) || state !== (params.state || state);
    return { state, isDimmed, share: shareUsed(node, resource) };
  }
  const headOf = (group) => html`
    <${GroupHead} group=${group} by=${by} stateOf=${stateOf} />
  `;
  let Nodes = nodes.length <= CARDS_MAX ? Cards : FleetMap;
  if (option("as") === "list" || !nodes.length) Nodes = NodeList;

  return html`
    <div class="stage">
      <h1>${headline(countStates(fleet.nodes.values(), stateOf), at)}</h1>
      <${Tools} counts=${countStates(found, stateOf)} unused=${UNUSED_OPTIONS.get(Nodes)} />
      <${Nodes} ...${{ groups, lookOf, headOf }} selectedId=${route.id} />
      <${Timeline} at=${at} onPoint=${setPointedAt} />
    </div>
  `;
}

function countStates(nodes, stateOf) {
  const counts = { down: 0, draining: 0, closed: 0, starting: 0, ready: 0, absent: 0 };
  for (const node of nodes) counts[stateOf(node)]++;
  return counts;
}

function headline(counts, at) {
  const total = fleet.nodes.size - counts.absent;
  const all = plural(total, "node");
  const inWords = (states) =>
    join(states.map((state) => counts[state] && `${number(counts[state])} ${state}`));
  if (at) {
    return `At ${clock(at)}: ${inWords([...UNUSUAL_STATES, "starting", "ready"]) || "no nodes"}`;
  }
  const ofAll = (state) =>
    `${number(counts[state])} of ${all} ${counts[state] === 1 ? "is" : "are"} ${state}`;
  const unplaced = sum(listedJobs(), unplacedCount);
  const trouble = join([
    counts.down && ofAll("down"),
    unplaced && `${plural(unplaced, "allocation has", "allocations have")} no place`,
  ]);
  if (trouble) return trouble;
  if (counts.ready < total) return join([ofAll("ready"), inWords(UNUSUAL_STATES)]);
  return total === 1 ? "The one node is ready" : `All ${all} are ready`;
}

function Tools({ counts, unused = [] }) {
  const { params } = route;
  const hasStarting = counts.starting || params.state === "starting";
  const states = [...UNUSUAL_STATES, ...(hasStarting ? ["starting"] : []), "ready"];
  const stateChip = (state) => html`
    <button
      key=${state}
      class="chip ${counts[state] ? "" : "none"}"
      aria-pressed=${params.state === state}
      onClick=${() => setParams({ state: params.state === state ? "" : state })}
    >
      <${Sign} of=${state} />
      <strong>${number(counts[state])}</strong>
      ${state}
    </button>
  `;
  const filterChip = (name) => html`
    <button class="chip" aria-pressed="true" onClick=${() => setParams({ [name]: "" })}>
      <span class="cut">${name === "q" ? `“${params.q}”` : `${name} ${params[name]}`}</span>
      <span aria-hidden="true">×</span>
    </button>
  `;
  const choice = ([name, options]) => html`
    <${Choice}
      label=${name === "fill" ? "reserved" : name}
      options=${options}
      value=${option(name)}
      onChoose=${(value) => setParams({ [name]: value })}
    />
  `;
  return html`
    <div class="tools">
      <div class="chips" role="group" aria-label="Filters">
        ${states.map(stateChip)}
        ${["q", ...GROUPINGS].filter((name) => params[name]).map(filterChip)}
      </div>
      <div class="choices">
        ${Object.entries(OPTIONS)
          .filter(([name]) => !unused.includes(name))
          .map(choice)}
      </div>
    </div>
  `;
}

function GroupHead({ group, by, stateOf }) {
  const counts = countStates(group.nodes, stateOf);
  const count = (state) =>
    counts[state] > 0 &&
    html`<span class="count is-${state}">${number(counts[state])} ${state}</span>`;
  const only = group.isFolded ? null : link("clients", route.id, { [by]: group.name });
  return html`
    <a class="cut" href=${only} title=${only && `Show only ${group.name}`}>${group.name}</a>
    <span class="size">${number(group.nodes.length)}</span>
    ${UNUSUAL_STATES.map(count)}
  `;
}
