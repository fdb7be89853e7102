// The fleet as a table, in which several nodes are selected and changed together.
import {
  byName,
  capitalize,
  join,
  number,
  percent,
  plural,
  some,
  stateName,
} from "../format.js";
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
import { ActionForm, Actions, REST_CANCELLED, useNodeChange } from "./actions.js";
import {
  drainConsent,
  drainWarning,
  Gaps,
  previewWords,
  reasonBeforeDrain,
  Room,
  useClosedBeforeDrain,
  useDrainSpec,
  usePreviewVersion,
} from "./drain.js";
import { Ailments, Checkbox, Paged, Sign, timeIn, useRecord } from "./parts.js";
import { nameColumn, Table } from "./table.js";

const NAMED_MAX = 10;
/** What a step returns for a node that it leaves as it is. */
const SKIPPED = Symbol();
const WRITES_AT_ONCE = 3;
const CLOSINGS_AT_FIRST = 5;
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
    const fit = nodes.filter(action.fits);
    const key = hasKeys ? action.key : undefined; // else they are for the node's panel
    const label =
      action.Form === OpenForm && fit.every((node) => node.isDraining)
        ? `Stop ${plural(fit.length, "drain")}`
        : `${action.label} ${number(fit.length)}`;
    return fit.length > 0 && { ...action, key, label };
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
  // `stepsDone` counts for each node that has had its turn, and `changed` has those written to.
  const progress = useRef({
    stepsDone: new Map(),
    changed: new Set(),
    writing: null,
  }).current;
  // Kept here, so that a write redraws the whole form, and not only the part that counts.
  const [written, setWritten] = useState(0);
  const begun = [...progress.stepsDone.keys()].filter((node) => ticked.has(node.id));
  const wanted = new Set(progress.writing ?? [...begun, ...nodes.filter(fits)]);
  const leftOut = nodes.filter((node) => !wanted.has(node));
  return { targets: [...wanted].sort(byName), leftOut, progress, written, setWritten };
}

const namesOf = (nodes, separator) => nodes.map((node) => node.name).join(separator);

/** For a message: the first names, and how many more there are. */
function listOf(nodes) {
  const more = nodes.length - NAMED_MAX;
  const names = namesOf(nodes.toSorted(byName).slice(0, NAMED_MAX), ", ");
  return more > 0 ? `${names} and ${number(more)} more` : names;
}

/**
 * Apply each of `steps`, `(change, node, reason)`, to all nodes before the next step. It stops
 * at the first failure, which a cancelled write is too; a second try goes on from there. `consent`
 * and `choices` are those of `ActionForm`, without the nodes.
 */
function ManyForm({ verb, done, batch, steps, consent, choices, children, ...props }) {
  const { ticked, fields, submit, obstacle, reasonHint, toast, onClose, onDone } = props;
  const { targets, leftOut, progress, written, setWritten } = batch;
  const change = useNodeChange(targets);
  const stepsDoneOn = (node) => progress.stepsDone.get(node) ?? 0;
  async function run(reason, write) {
    // All are told: of the writes that run at once, any may have an unknown outcome.
    const failures = [];
    progress.writing = targets;
    for (const [position, step] of steps.entries()) {
      const queue = targets.filter((node) => stepsDoneOn(node) === position);
      async function work() {
        while (queue.length && !failures.length) {
          const node = queue.shift();
          try {
            const result = await step(change.bind(null, write), node, reason);
            if (result !== SKIPPED) progress.changed.add(node);
            progress.stepsDone.set(node, position + 1);
            setWritten((count) => count + 1);
          } catch (error) {
            failures.push({ node, error });
          }
        }
      }
      await Promise.all(Array.from({ length: WRITES_AT_ONCE }, work));
    }
    progress.writing = null;
    if (!failures.length) return onDone();
    const faults = failures.filter(({ error }) => error.name !== "AbortError");
    if (!faults.length) throw changed() ? new Error(REST_CANCELLED) : failures[0].error;
    const byReason = Map.groupBy(faults, ({ error }) => error.message);
    const line = ([reason, own]) => `${listOf(own.map(({ node }) => node))}: ${reason}`;
    throw new Error([...byReason].map(line).join(" "));
  }
  function changed() {
    const line = (word, position) => {
      const nodes = [...progress.changed].filter((node) => stepsDoneOn(node) > position);
      return `${capitalize(word)}: ${listOf(nodes) || "none"}.`;
    };
    return progress.changed.size ? done.map(line).join(" ") : "";
  }
  const tally = () =>
    join(
      done.map((word, position) => {
        const count = targets.filter((node) => stepsDoneOn(node) > position).length;
        return `${number(count)} of ${number(targets.length)} ${word}`;
      }),
    );
  const all = plural(targets.length, "node");
  // Changes are counted: a node that is back among the targets may be closed for a new reason.
  const ids = targets.map((node) => node.id).join();
  const seen = useRef({ ids, changes: 0 }).current;
  if (seen.ids !== ids) seen.changes++;
  seen.ids = ids;
  return html`
    <${ActionForm}
      submit=${submit || `${verb} ${all}`}
      consent=${consent === null ? null : `${seen.changes} ${consent}`}
      choices=${JSON.stringify([[...ticked], choices, written])}
      obstacle=${targets.length ? obstacle : `None of the selected nodes is left to ${verb.toLowerCase()}.`}
      reasonHint=${reasonHint}
      run=${run}
      changed=${changed}
      done=${toast ?? `${all} ${targets.length === 1 ? "is" : "are"} ${done.at(-1)}.`}
      onClose=${onClose}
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

/** As in one node's form, a node that was closed before its drain stays closed by default. */
function OpenForm(props) {
  const batch = useBatch(props, OpenForm);
  const { targets, progress } = batch;
  const [opensAll, setOpensAll] = useState(false);
  const draining = targets.filter((node) => node.isDraining);
  // A drain that begins needs a new consent. One that ends leaves the outcome as it was.
  const everDraining = useRef(new Set()).current;
  for (const node of draining) everDraining.add(node);
  const words = useClosedBeforeDrain(targets, everDraining.size);
  // A node that the form has opened is no longer among the closed ones that are read.
  const isOpened = (node) => node.isOpen && progress.stepsDone.has(node);
  const closedBefore = targets.filter((node) => words?.has(node.id) && !isOpened(node));
  const staying = new Set(opensAll ? [] : closedBefore);
  const openCount = targets.length - staying.size;
  async function open(change, node, Reason) {
    const opens = !staying.has(node);
    if (node.isDraining) await change(node, "drain", { MarkEligible: opens, Reason });
    else if (opens) await change(node, "eligibility", { Eligibility: "eligible", Reason });
    else return SKIPPED;
  }
  function choose(isTicked) {
    // A second try must not skip the nodes that the first one has left closed.
    for (const node of closedBefore) progress.stepsDone.delete(node);
    setOpensAll(isTicked);
  }
  const deeds = join([
    draining.length && `stop ${plural(draining.length, "drain")}`,
    openCount && `open ${plural(openCount, "node")}`,
  ]);
  const outcome = join([
    openCount && `${plural(openCount, "node is", "nodes are")} eligible`,
    staying.size && `${plural(staying.size, "node stays", "nodes stay")} ineligible`,
  ]);
  const closing = (node) =>
    html`<p class="is-closed">${node.name}: ${words.get(node.id)}</p>`;
  const label = `Open ${some(closedBefore.map((node) => node.name))} too`;
  return html`
    <${ManyForm}
      verb="Open"
      submit=${capitalize(deeds)}
      done=${[staying.size ? "done" : "eligible"]}
      toast="${outcome}."
      reasonHint="maintenance is over"
      batch=${batch}
      steps=${[open]}
      consent=${words && `${everDraining.size} ${[...staying].map((node) => node.id)}`}
      choices=${opensAll}
      obstacle=${!deeds && "All of them stay closed, unless you tick the box."}
      fields=${closedBefore.length > 0 && html`<${Checkbox} label=${label} checked=${opensAll} onChange=${choose} />`}
      ...${props}
    >
      <p>Marks them eligible${staying.size > 0 && ", except those below"}. Held nodes are left out.</p>
      ${!words && html`<p class="dim">Asking whether they were open before a drain…</p>`}
      <${Paged} items=${closedBefore} step=${CLOSINGS_AT_FIRST} row=${closing} />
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
  const text = preview
    ? `${plural(leaving, "allocation")} must leave.`
    : previewWords(error);
  const warning = drainWarning(preview);
  const drain = (change, node, reason) =>
    change(node, "drain", { DrainSpec: spec, Reason: reason });
  // All are closed first: else work would move to a node that is drained a moment later.
  const closeFirst = (change, node, reason) =>
    close(change, node, reasonBeforeDrain(reason));
  const steps = [closeFirst, drain];
  // Before a second try, the preview changes because of the first one.
  const consent = progress.stepsDone.size ? "" : drainConsent(answer, preview);
  return html`
    <${ManyForm}
      verb="Drain"
      submit=${warning && `Drain ${plural(targets.length, "node")} anyway, ${warning}`}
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
