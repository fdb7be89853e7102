// The fleet as a table, in which several nodes are selected and changed together.
import { byName, capitalize, join, number, percent, plural, some, stateName } from "../format.js";
import { html, useRef, useState } from "../html.js";
import { CURRENT } from "../live/api.js";
import {
  groupingName,
  GROUPINGS,
  groupOf,
  isMetaGrouping,
  liveCountOn,
  shareUsed,
} from "../live/fleet.js";
import { may } from "../live/session.js";
import { nodeLink } from "../route.js";
import { ActionForm, Actions, useNodeChange } from "./actions.js";
import { Gaps, PREVIEW_REREAD_MS, Room, useDrainSpec } from "./drain.js";
import { Ailments, Sign, timeIn, useRecord, useTicks } from "./parts.js";
import { nameColumn, Table } from "./table.js";

const WRITES_AT_ONCE = 3;
const OPEN_STATES = ["avoided", "starting", "ready"];
const STATES = ["down", "draining", "closed", ...OPEN_STATES];
const isIn =
  (...states) =>
  (node) =>
    states.includes(node.state);
const ACTIONS = [
  { label: "Close", key: "c", fits: isIn(...OPEN_STATES), Form: CloseForm },
  {
    label: "Open",
    key: "o",
    fits: (node) => !node.isOpen && !node.holds.length,
    Form: OpenForm,
  },
  { label: "Drain", key: "d", fits: isIn(...OPEN_STATES, "closed"), Form: DrainForm },
];

export function NodeList({ groups, by, lookOf, selectedId, isPast }) {
  const [ticked, setTicked] = useState(new Set());
  const nodes = groups
    .flatMap((group) => group.nodes)
    .filter((node) => !lookOf(node).isDimmed && lookOf(node).state !== "absent");
  // What a filter hides is not changed.
  const selected = nodes.filter((node) => ticked.has(node.id)).sort(byName);

  function tick(members, isTicked) {
    const next = new Set(ticked);
    for (const { id } of members) next[isTicked ? "add" : "delete"](id);
    setTicked(next);
  }
  const checkbox = (label, members, count) => html`
    <label>
      <input
        type="checkbox"
        aria-label=${label}
        checked=${count > 0 && count === members.length}
        indeterminate=${count > 0 && count < members.length}
        onChange=${(event) => tick(members, event.target.checked)}
      />
    </label>
  `;
  const counts = new Map();
  const countOn = ({ id }) => counts.get(id) ?? counts.set(id, liveCountOn(id)).get(id);
  const place = (key) => ({
    title: isMetaGrouping(key) ? `Meta.${groupingName(key)}` : capitalize(key),
    look: "prose dim optional",
    value: (node) => groupOf(node, key),
    cell: (node) => groupOf(node, key),
  });
  const address = { ...place("address"), look: "prose dim optional address" };
  const reserved = (title, resource) => ({
    title,
    look: "dim right optional share",
    value: (node) => shareUsed(node, resource),
    cell: (node) => !node.isExternal && percent(shareUsed(node, resource)),
  });
  const differs = (key) => nodes.some((node) => node[key] !== nodes[0][key]);
  const isShown = (key) => key === "datacenter" || key === by || differs(key);
  const name = nameColumn((node) => nodeLink(node.id));
  // A narrow screen has no room for the columns of the address and the group.
  const nameWithPlace = (node) => html`
    ${name.cell(node)}
    <p class="dim narrow-only">${join([node.address, groupOf(node, by)], " · ")}</p>
  `;
  const showsWork = !isPast && nodes.some((node) => !node.isExternal);
  const columns = [
    !isPast &&
      may.writeNodes() && {
        title: "",
        look: "select",
        head: checkbox(`Select all ${number(nodes.length)}`, nodes, selected.length),
        cell: (node) =>
          checkbox(`Select ${node.name}`, [node], Number(ticked.has(node.id))),
      },
    { ...name, cell: nameWithPlace },
    {
      title: "State",
      value: (node) => STATES.indexOf(lookOf(node).state),
      cell: (node) => html`
        <${State} of=${lookOf(node).state} />
        ${lookOf(node).isInMaintenance && html`<${State} of="closed" />`}
        ${(lookOf(node).isUnhealthy || lookOf(node).isWaitedFor) && html`<${Ailments} node=${node} />`}
      `,
    },
    nodes.some((node) => node.address) && address,
    ...GROUPINGS.filter(isShown).map(place),
    isMetaGrouping(by) && place(by),
    showsWork && nodes.some((node) => node.agent) && place("agent"),
    showsWork &&
      may.readJobs() && {
        title: "Allocations",
        look: "right",
        value: countOn,
        cell: (node) => !node.isExternal && number(countOn(node)),
      },
    showsWork && reserved("Reserved CPU", "cpu"),
    showsWork && reserved("Reserved memory", "memory"),
  ];
  return html`
    <${Table}
      label="Nodes"
      columns=${columns}
      rows=${nodes}
      keyOf=${(node) => node.id}
      order=${byName}
      isCurrent=${(node) => node.id === selectedId}
      empty="No node matches these filters."
    />
    <${Selection}
      key=${timeIn("at")}
      nodes=${isPast ? [] : selected}
      hasKeys=${!selectedId}
      onClear=${() => setTicked(new Set())}
    />
  `;
}

export const State = ({ of }) => html`
  <span class="state is-${of}">
    <${Sign} of=${of} />
    ${stateName(of)}
  </span>
`;

// It stays mounted without nodes: under a filter by state, the first write of an open form
// can take the last selected node out of the list.
function Selection({ nodes, hasKeys, onClear }) {
  const actions = ACTIONS.map((action) => {
    const count = nodes.filter(action.fits).length;
    const key = hasKeys ? action.key : undefined; // else they are for the node's panel
    return count > 0 && { ...action, key, label: `${action.label} ${number(count)}` };
  });
  return html`
    <div class="selection" role="group" aria-label="Selected nodes">
      ${
        nodes.length > 0 &&
        html`
          <p>
            <strong>${plural(nodes.length, "node")} selected</strong>
            <button class="link" onClick=${onClear}>Clear</button>
          </p>
        `
      }
      <${Actions} actions=${actions} nodes=${nodes} onDone=${onClear} />
    </div>
  `;
}

/** The nodes that a form changes: those that were fit for it when it was opened. */
function useTargets(nodes, Form) {
  const { fits } = ACTIONS.find((action) => action.Form === Form);
  return useState(() => nodes.filter(fits))[0];
}

/**
 * Apply each of `steps`, `(change, node, reason)`, to all nodes before the next step. It stops
 * at the first failure or when it is cancelled; a second try goes on from there.
 */
function ManyForm({ verb, done, targets, steps, onClose, onDone, children, ...props }) {
  const progress = useRef({ changed: steps.map(() => new Set()), halt: null }).current;
  const change = useNodeChange(targets);
  const [written, setWritten] = useState(0);
  async function run(reason) {
    progress.halt = null;
    for (const [position, step] of steps.entries()) {
      const changed = progress.changed[position];
      const queue = targets.filter((node) => !changed.has(node));
      async function work() {
        while (queue.length && !progress.halt) {
          const node = queue.shift();
          try {
            await step(change, node, reason);
            changed.add(node);
            setWritten((count) => count + 1);
          } catch (error) {
            progress.halt ??= `${node.name}: ${error.message}`;
          }
        }
      }
      await Promise.all(Array.from({ length: WRITES_AT_ONCE }, work));
      if (progress.halt) throw new Error(`${progress.halt} (${tally()})`);
    }
    onDone();
  }
  const tally = () =>
    join(
      done.map((word, position) => {
        const count = number(progress.changed[position].size);
        return `${count} of ${number(targets.length)} ${word}`;
      }),
    );
  function close() {
    progress.halt ??= "Cancelled";
    onClose();
  }
  const all = plural(targets.length, "node");
  return html`
    <${ActionForm}
      submit="${verb} ${all}"
      run=${run}
      done="${all} ${targets.length === 1 ? "is" : "are"} ${done.at(-1)}."
      onClose=${close}
      ...${props}
    >
      <p><strong>${some(targets.map((node) => node.name))}</strong></p>
      ${children} ${written > 0 && html`<p class="dim">${tally()}</p>`}
    <//>
  `;
}

const close = (change, node, reason) =>
  change(node, "eligibility", { Eligibility: "ineligible", Reason: reason });

function CloseForm({ nodes, ...props }) {
  return html`
    <${ManyForm}
      verb="Close"
      done=${["ineligible"]}
      reasonHint="rack maintenance"
      targets=${useTargets(nodes, CloseForm)}
      steps=${[close]}
      ...${props}
    >
      <p>No new work comes to them, and what runs there stays.</p>
    <//>
  `;
}

function OpenForm({ nodes, ...props }) {
  const open = (change, node, reason) =>
    node.isDraining
      ? change(node, "drain", { MarkEligible: true, Reason: reason })
      : change(node, "eligibility", { Eligibility: "eligible", Reason: reason });
  return html`
    <${ManyForm}
      verb="Open"
      done=${["eligible"]}
      reasonHint="maintenance is over"
      targets=${useTargets(nodes, OpenForm)}
      steps=${[open]}
      ...${props}
    >
      <p>Marks them eligible. Their drains are stopped. Held nodes are left out.</p>
    <//>
  `;
}

function DrainForm({ nodes, ...props }) {
  const targets = useTargets(nodes, DrainForm);
  const [spec, fields] = useDrainSpec();
  const { record: preview, error } = useRecord(
    "/v1/nodes/preview",
    CURRENT,
    useTicks(PREVIEW_REREAD_MS),
    { body: { NodeIDs: targets.map((node) => node.id), DrainSpec: spec } },
  );
  const leaving = preview?.Allocations.filter((one) => one.Fate !== "stays").length;
  let text = error ? `No preview: ${error.message}` : "Asking what has to move…";
  if (preview) text = `${plural(leaving, "allocation")} must leave.`;
  const drain = (change, node, reason) =>
    change(node, "drain", { DrainSpec: spec, Reason: reason });
  // All are closed first: else work would move to a node that is drained a moment later.
  const steps = [close, drain];
  return html`
    <${ManyForm}
      verb="Drain"
      done=${["ineligible", "draining"]}
      reasonHint="kernel upgrade"
      targets=${targets}
      steps=${steps}
      ...${props}
    >
      <p>${text}</p>
      ${leaving > 0 && html`<${Room} preview=${preview} />`}
      <${Gaps} preview=${preview} />
      ${fields}
    <//>
  `;
}
