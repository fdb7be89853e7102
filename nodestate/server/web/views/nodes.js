// The fleet as a table, in which several nodes are selected and changed together.
import { byName, capitalize, join, number, percent, plural, stateName } from "../format.js";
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
import {
  drainConsent,
  Gaps,
  previewWords,
  reasonBeforeDrain,
  Room,
  useDrainSpec,
  usePreviewVersion,
} from "./drain.js";
import { Ailments, Sign, timeIn, useRecord } from "./parts.js";
import { nameColumn, Table } from "./table.js";

const WRITES_AT_ONCE = 3;
const OPEN_STATES = ["avoided", "starting", "ready"];
const STATES = ["down", "draining", "closed", ...OPEN_STATES];
const isIn =
  (...states) =>
  (node) =>
    states.includes(node.state);
const ACTIONS = [
  { label: "Close", key: "c", fits: (node) => node.isOpen, Form: CloseForm },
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
      ticked=${ticked}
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
function Selection({ nodes, ticked, hasKeys, onClear }) {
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
      <${Actions} actions=${actions} nodes=${nodes} ticked=${ticked} onDone=${onClear} />
    </div>
  `;
}

/**
 * Returns the `targets` of a form: the selected nodes that are fit for it, and those that it has
 * begun to change, which a filter may hide by now. They stay the same while the form writes.
 */
function useBatch({ nodes, ticked }, Form) {
  const { fits } = ACTIONS.find((action) => action.Form === Form);
  // `stepsDone` counts for each node that was changed.
  const progress = useRef({ stepsDone: new Map(), writing: null, halt: null }).current;
  // Kept here, so that a write redraws the whole form, and not only the part that counts.
  const [written, setWritten] = useState(0);
  const begun = [...progress.stepsDone.keys()].filter((node) => ticked.has(node.id));
  const wanted = new Set(progress.writing ?? [...begun, ...nodes.filter(fits)]);
  const leftOut = nodes.filter((node) => !wanted.has(node));
  return { targets: [...wanted].sort(byName), leftOut, progress, written, setWritten };
}

const namesOf = (nodes, separator) => nodes.map((node) => node.name).join(separator);

/**
 * Apply each of `steps`, `(change, node, reason)`, to all nodes before the next step. It stops
 * at the first failure or when it is cancelled; a second try goes on from there. `consent` and
 * `choices` are those of `ActionForm`, without the nodes.
 */
function ManyForm({ verb, done, batch, steps, consent, choices, children, ...props }) {
  const { ticked, fields, reasonHint, toast, onClose, onDone } = props;
  const { targets, leftOut, progress, written, setWritten } = batch;
  const change = useNodeChange(targets);
  const stepsDoneOn = (node) => progress.stepsDone.get(node) ?? 0;
  async function run(reason) {
    progress.halt = null;
    progress.writing = targets;
    for (const [position, step] of steps.entries()) {
      const queue = targets.filter((node) => stepsDoneOn(node) === position);
      async function work() {
        while (queue.length && !progress.halt) {
          const node = queue.shift();
          try {
            await step(change, node, reason);
            progress.stepsDone.set(node, position + 1);
            setWritten((count) => count + 1);
          } catch (error) {
            progress.halt ??= `${node.name}: ${error.message}`;
          }
        }
      }
      await Promise.all(Array.from({ length: WRITES_AT_ONCE }, work));
    }
    progress.writing = null;
    if (progress.halt) throw new Error(`${progress.halt} (${tally()})`);
    onDone();
  }
  const tally = () =>
    join(
      done.map((word, position) => {
        const count = targets.filter((node) => stepsDoneOn(node) > position).length;
        return `${number(count)} of ${number(targets.length)} ${word}`;
      }),
    );
  function close() {
    progress.halt ??= "Cancelled";
    onClose();
  }
  const all = plural(targets.length, "node");
  // Changes are counted: a node that is back among the targets may be closed for a new reason.
  const ids = targets.map((node) => node.id).join();
  const seen = useRef({ ids, changes: 0 }).current;
  if (seen.ids !== ids) seen.changes++;
  seen.ids = ids;
  return html`
    <${ActionForm}
      submit="${verb} ${all}"
      consent=${consent === null ? null : `${seen.changes} ${consent}`}
      choices=${JSON.stringify([[...ticked], choices, written])}
      obstacle=${!targets.length && `None of the selected nodes is left to ${verb.toLowerCase()}.`}
      reasonHint=${reasonHint}
      run=${run}
      done=${toast ?? `${all} ${targets.length === 1 ? "is" : "are"} ${done.at(-1)}.`}
      onClose=${close}
    >
      <div class="outcome" role="region" aria-label="What will happen" tabindex="0">
        <p class="names" tabindex="0">${namesOf(targets, "\n")}</p>
        ${children}
        ${leftOut.length > 0 && html`<p class="dim">Left as they are: ${namesOf(leftOut, ", ")}</p>`}
      </div>
      ${fields} ${written > 0 && html`<p class="dim">${tally()}</p>`}
    <//>
  `;
}

const close = (change, node, reason) =>
  change(node, "eligibility", { Eligibility: "ineligible", Reason: reason });

function CloseForm(props) {
  return html`
    <${ManyForm}
      verb="Close"
      done=${["ineligible"]}
      reasonHint="rack maintenance"
      batch=${useBatch(props, CloseForm)}
      steps=${[close]}
      consent=""
      ...${props}
    >
      <p>No new work comes to them, and what runs there stays.</p>
    <//>
  `;
}

function OpenForm(props) {
  const batch = useBatch(props, OpenForm);
  const draining = batch.targets.filter((node) => node.isDraining);
  // A drain that begins needs a new consent. One that ends leaves the outcome as it was.
  const everDraining = useRef(new Set()).current;
  for (const node of draining) everDraining.add(node);
  const open = (change, node, reason) =>
    node.isDraining
      ? change(node, "drain", { MarkEligible: true, Reason: reason })
      : change(node, "eligibility", { Eligibility: "eligible", Reason: reason });
  return html`
    <${ManyForm}
      verb="Open"
      done=${["eligible"]}
      reasonHint="maintenance is over"
      batch=${batch}
      steps=${[open]}
      consent=${everDraining.size}
      ...${props}
    >
      <p>Marks them eligible.${draining.length > 0 && ` Stops ${plural(draining.length, "drain")}.`} Held nodes are left out.</p>
    <//>
  `;
}

function DrainForm(props) {
  const batch = useBatch(props, DrainForm);
  const { targets, progress } = batch;
  const [spec, fields] = useDrainSpec();
  const answer = useRecord(
    targets.length > 0 && "/v1/nodes/preview",
    CURRENT,
    usePreviewVersion(targets),
    { body: { NodeIDs: targets.map((node) => node.id), DrainSpec: spec } },
  );
  const { record: preview, error } = answer;
  const leaving = preview?.Allocations.filter((one) => one.Fate !== "stays").length;
  const text = preview ? `${plural(leaving, "allocation")} must leave.` : previewWords(error);
  const drain = (change, node, reason) =>
    change(node, "drain", { DrainSpec: spec, Reason: reason });
  // All are closed first: else work would move to a node that is drained a moment later.
  const closeFirst = (change, node, reason) => close(change, node, reasonBeforeDrain(reason));
  const steps = [closeFirst, drain];
  // Before a second try, the preview changes because of the first one.
  const consent = progress.stepsDone.size ? "" : drainConsent(answer, preview);
  return html`
    <${ManyForm}
      verb="Drain"
      done=${["ineligible", "began to drain"]}
      toast="${plural(targets.length, "node")} began to drain."
      reasonHint="kernel upgrade"
      batch=${batch}
      steps=${steps}
      consent=${consent}
      fields=${fields}
      choices=${spec}
      ...${props}
    >
      ${targets.length > 0 && html`<p>${text}</p>`}
      ${(leaving > 0 || preview?.NoRoom > 0) && html`<${Room} preview=${preview} />`}
      <${Gaps} preview=${preview} />
    <//>
  `;
}
