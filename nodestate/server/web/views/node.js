// A node's details: may it be taken out of service?
import {
  byName,
  capitalize,
  join,
  moment,
  plural,
  shortId,
  span,
  stateName,
  sum,
  when,
} from "../format.js";
import { html, useState } from "../html.js";
import { lazy } from "../lazy.js";
import { CURRENT } from "../live/api.js";
import {
  agentOf,
  allocationsOn,
  conditionOf,
  fleet,
  isInMaintenance,
  isLive,
  outageInEvents,
  toAllocation,
} from "../live/fleet.js";
import { timeParameter } from "../live/past.js";
import { actorName } from "../live/sentences.js";
import { may } from "../live/session.js";
import { link } from "../route.js";
import { ActionForm, Actions, useNodeChange } from "./actions.js";
import {
  DrainForm,
  DrainProgress,
  leavingIn,
  StopDrainForm,
  usePreviewVersion,
} from "./drain.js";
import { Conditions, Devices } from "./health.js";
import { RecordHistory, useRecordHistory } from "./history.js";
import { heldBy, HoldForm, Holds } from "./holds.js";
import {
  AllocationList,
  Facts,
  metaFacts,
  Paged,
  Panel,
  Unread,
  useRecord,
} from "./parts.js";
import { Resources } from "./resources.js";

const NodeOutages = lazy(() => import("./outages.js"), "NodeOutages");
const SIMULATED = "The node is simulated, so its use is made up from what is reserved.";
const CLOSE = { label: "Close to new work", key: "c", Form: CloseForm };
const OPEN = { label: "Open", key: "o", Form: OpenForm };
const DRAIN = { label: "Drain", key: "d", Form: DrainForm };
const STOP_DRAIN = { label: "Stop the drain", key: "o", Form: StopDrainForm };
const PURGE = { label: "Purge", key: "p", Form: PurgeForm };
const HOLD = { label: "Hold", key: "h", Form: HoldForm };
const ACTIONS = {
  ready: [CLOSE, DRAIN, HOLD],
  starting: [CLOSE, DRAIN, HOLD],
  avoided: [CLOSE, DRAIN, HOLD],
  closed: [OPEN, DRAIN, HOLD],
  draining: [STOP_DRAIN, HOLD],
  down: [CLOSE, PURGE, HOLD],
};
const FOR_EXTERNAL = new Map([
  [CLOSE, { ...CLOSE, label: "Close" }],
  [DRAIN, PURGE],
]);

function actionsOf(node) {
  if (isInMaintenance(node)) return [node.isDraining ? STOP_DRAIN : OPEN, PURGE, HOLD];
  const actions = ACTIONS[node.state];
  if (!node.isExternal) return actions;
  // An external node has no work to move, and only a purge ever removes it.
  return actions.map((one) => FOR_EXTERNAL.get(one) ?? one);
}

/** Nomad's messages in the page's words, for a node of which the server has no history. */
const EVENT_WORDS = new Map([
  ["Node registered", "Joined"],
  ["Node heartbeat missed", "Missed its heartbeat"],
  ["Node reregistered by heartbeat", "Came back"],
  ["Node marked as eligible for scheduling", "Opened"],
  ["Node marked as ineligible for scheduling", "Closed"],
  ["Node drain strategy set", "Drain started"],
  ["Node drain strategy updated", "Drain changed"],
  ["Node drain disabled", "Drain stopped"],
  ["Node drain complete", "Drain complete"],
]);

const CAUSE_WORDS = {
  reported: " It was reported down.",
  ttl: " It was not heard of within its TTL.",
};

const AVOIDED_WORDS = {
  unreachable: "No server hears its agent",
  driverless: "It has no healthy driver",
  "read-only": "Its disk is read-only",
};

const TURN = /^(closed|began to drain|opened|joined)|open again/;

const foundItClosed = ({ verb, fields }) =>
  verb === "began to drain" && !fields.some((one) => one.Name === "SchedulingEligibility");

/** With `at` it shows the node as it was then, and offers no action. */
export function NodePanel({ id, at }) {
  const now = fleet.nodes.get(id);
  const path = `/v1/node/${encodeURIComponent(id)}`;
  const query = at ? `?at=${timeParameter(at)}` : "";
  const { record, error } = useRecord(path + query, {}, at || now?.index);
  const history = useRecordHistory({ kind: "node", id }, now?.index, at);
  const node = at ? record && conditionOf(record) : now;
  const events = (record?.Events ?? []).map(toEvent).reverse();
  // A node keeps only ten events, and an agent that reports `down` leaves none.
  const [inHistory, setInHistory] = useState(null);
  const outage = outageInEvents(record) ?? inHistory;
  // After a drain that found it closed, the node is closed for the earlier reason.
  const linesIn = ({ lines = [] }) =>
    lines.filter((one) => node?.isDraining || !foundItClosed(one));
  const told = linesIn(history);
  // Why it is closed is in the last change that closed it, unless one has opened it since.
  // A restore may have undone the changes before it, but it brings back the node's events.
  function turnIn(read) {
    const restoredIndex = read.known?.Restores[0]?.Index ?? 0;
    return linesIn(read).find(({ index, verb }) => index > restoredIndex && TURN.test(verb));
  }
  // A node that keeps going down pushes that change out of its latest ones, and its events.
  const isOlder = node && !node.isOpen && Boolean(history.next) && !turnIn(history);
  const value = node?.isDraining ? "draining" : "eligible";
  const older = useRecordHistory(isOlder && { kind: "node", id, value }, now?.index, at);
  const turn =
    turnIn(history) ??
    turnIn(older) ??
    events.find(({ verb }) => /^(Closed|Drain started|Opened)/.test(verb));
  const cause = /^(closed|began|drain)/i.test(turn?.verb) ? turn : null;
  let missing = html`<p class="dim">${at ? "It was not in the fleet." : "It was purged, or the address is wrong."}</p>`;
  if (at && error?.status !== 404)
    missing = html`<${Unread} what="the node" error=${error} />`;
  const conditions = Object.values(record?.Conditions ?? {});
  const devices = record?.NodeResources?.Devices ?? [];
  const purgedAt = node ? 0 : told.find(({ verb }) => verb === "purged")?.at;
  const mayChange = !at && may.writeNodes();
  return html`
    <${Panel} title=${now?.name ?? record?.Name ?? told[0]?.name ?? "No such node"} back=${link("clients")}>
      <section>
        ${at > 0 && html`<strong>As it was at ${moment(at)}</strong>`}
        ${node ? html`<${Condition} node=${node} record=${record} cause=${cause} outage=${outage} isPast=${at > 0} />` : missing}
        ${node?.waitedUntil > 0 && html`<p>Most nodes fell silent together, or the servers had an outage, so its work is waited for until ${when(node.waitedUntil)}. If this machine is dead, run <code>nodestate node give-up ${id}</code>.</p>`}
        ${!at && node?.state === "draining" && html`<${DrainProgress} node=${node} />`}
        ${node && mayChange && html`<${Actions} actions=${actionsOf(node)} node=${node} record=${record} />`}
      </section>
      ${node && conditions.length > 0 && html`<${Conditions} conditions=${conditions} />`}
      ${node?.holds.length > 0 && html`<${Holds} node=${node} mayChange=${mayChange} />`}
      ${node && !node.isExternal && (at ? may.readJobs() && html`<${PastWork} key=${at} path="${path}/allocations${query}" />` : html`<${Work} node=${node} />`)}
      ${(node || purgedAt > 0) && html`<${NodeOutages} id=${id} at=${at} purgedAt=${purgedAt} onLasting=${setInHistory} />`}
      ${node && record?.External && html`<${ExternalFacts} record=${record} />`}
      ${node && devices.length > 0 && html`<${Devices} devices=${devices} />`}
      ${node && record && !record.External && html`<${NodeFacts} record=${record} />`}
      <${RecordHistory} history=${history} events=${events} Title="h3" />
    <//>
  `;
}

/** Its state, by whom, until when, and why. */
function Condition({ node, record, cause, outage, isPast }) {
  const { state, holds } = node;
  // A token with limited rights does not see every allocation, and must not be told that
  // the machine is idle.
  const isIdle =
    !isPast && !node.isExternal && may.doAnything() && !allocationsOn(node.id).some(isLive);
  const by = cause?.person ? ` by ${cause.person}` : "";
  const why = cause?.why ? `: ${cause.why}` : "";
  const held = holds.length ? ` Held ${heldBy(holds)}.` : "";
  const closed = held ? ` ${heldBy(holds)}` : `${by} until somebody opens it${why}`;
  const maintenance = isInMaintenance(node) ? held || ` Closed${closed}.` : "";
  const since = outage?.from > 0 ? ` since ${when(outage.from)}` : "";
  const rest = {
    ready: ". Takes new work.",
    avoided: `. ${AVOIDED_WORDS[node.avoidedFor]}, so new work avoids it. What runs here stays.`,
    starting: ". Its agent has registered and is not ready yet.",
    down: `${since}. Its agent sends no heartbeats.${maintenance}`,
    draining: `${held ? "" : by + why}. What runs here is moved.${held}`,
    closed: `. Closed${closed}.${isIdle ? " Nothing runs here." : ""}`,
    ...(node.isExternal && {
      ready: ". An external node: it has no agent, and gets no work.",
      down: `${since}.${CAUSE_WORDS[outage?.cause] ?? ""}${maintenance}`,
    }),
  }[state];
  const word = capitalize(state === "down" ? node.status : stateName(state));
  return html`<p class="dim condition"><strong class="is-${state}">${word}</strong>${rest}</p>`;
}

const noteOf = ({ id }) => html`<code>${shortId(id)}</code>`;

function Work({ node }) {
  const allocations = allocationsOn(node.id).filter(isLive).sort(byName);
  const list = html`
    <section>
      <h3>${plural(allocations.length, "allocation")}</h3>
      <${AllocationList} allocations=${allocations} noteOf=${noteOf} />
    </section>
  `;
  return html`
    <section>
      <${Resources} node=${node} />
      ${node.agent === "simulated" && html`<p class="dim">${SIMULATED}</p>`}
    </section>
    ${may.readJobs() && list}
  `;
}

/** On demand: for these the server rebuilds all allocations. */
function PastWork({ path }) {
  const [isAsked, setAsked] = useState(false);
  const { record, error } = useRecord(isAsked ? path : null, {}, 0);
  const allocations = record?.map(toAllocation).filter(isLive).sort(byName);
  let content = html`<${Unread} what="them" error=${error} />`;
  if (!isAsked)
    content = html`<button class="link" onClick=${() => setAsked(true)}>Show them</button>`;
  if (record)
    content = html`<${AllocationList} allocations=${allocations} noteOf=${noteOf} />`;
  return html`
    <section>
      <h3>${record ? plural(allocations.length, "allocation") : "Allocations"} then</h3>
      ${content}
    </section>
  `;
}

function toEvent({ Message: message, Timestamp: timestamp, Details: details }) {
  return {
    at: Date.parse(timestamp),
    verb: EVENT_WORDS.get(message) ?? message,
    person: actorName(details?.actor, details?.actor_name),
    why: details?.reason,
  };
}

function NodeFacts({ record }) {
  const drivers = Object.entries(record.Drivers ?? {}).filter(
    ([, driver]) => driver.Detected,
  );
  const facts = {
    Datacenter: record.Datacenter,
    Pool: record.NodePool,
    Class: record.NodeClass,
    Rack: record.Meta?.rack,
    Agent: agentOf(record),
    // nodestate's agent listens on no port.
    Address: record.HTTPAddr?.replace(/^\[?(.*?)]?:0$/, "$1"),
    Drivers: join(
      drivers.map(([name, driver]) => (driver.Healthy ? name : `${name} (unhealthy)`)),
    ),
    ID: html`<code>${record.ID}</code>`,
  };
  return html`
    <section>
      <h3>Facts</h3>
      <${Facts} facts=${facts} />
      ${["Meta", "Attributes"].map((name) => folded(record, name))}
    </section>
  `;
}

const folded = (record, name) =>
  Object.keys(record[name] ?? {}).length > 0 &&
  html`
    <details>
      <summary>${name}</summary>
      <${Facts} facts=${record[name]} />
    </details>
  `;

function ExternalFacts({ record }) {
  const facts = {
    Address: record.Address,
    TTL: record.TTL ? span(record.TTL / 1e6) : "none: it needs no heartbeats",
    Datacenter: record.Datacenter,
    Pool: record.NodePool,
    Class: record.NodeClass,
    ID: html`<code>${record.ID}</code>`,
  };
  const meta = metaFacts(record.Meta);
  return html`
    <section>
      <h3>Facts</h3>
      <${Facts} facts=${facts} />
      ${folded(record, "Attributes")}
    </section>
    ${meta.length > 0 && html`<section><h3>Metadata</h3><${Facts} facts=${meta} /></section>`}
  `;
}

function CloseForm({ node, onClose }) {
  const change = useNodeChange([node]);
  const set = (write, Eligibility, Reason) =>
    change(write, node, "eligibility", { Eligibility, Reason });
  let effect = ": no new work comes, and what runs here stays";
  if (node.state === "down") effect = ": if it comes back, it gets no new work";
  return html`
    <${ActionForm}
      submit="Close ${node.name}"
      consent=""
      obstacle=${!node.isOpen && "It is closed already, so your reason would not be kept. A hold keeps a reason of its own."}
      reasonHint="disk swap, ticket 4127"
      run=${(reason, write) => set(write, "ineligible", reason)}
      undo=${(write) => set(write, "eligible")}
      done="${node.name} ${node.isExternal ? "is ineligible" : "takes no new work"}."
      onClose=${onClose}
    >
      <p>Marks it ineligible${!node.isExternal && effect}.</p>
    <//>
  `;
}

function whyNotOpened(node) {
  if (node.isOpen) return "It is open already.";
  if (node.holds.length) return "Its holds have to be released first.";
  return node.isDraining && "Its drain has to be stopped first.";
}

function OpenForm({ node, onClose }) {
  const change = useNodeChange([node]);
  return html`
    <${ActionForm}
      submit="Open ${node.name}"
      consent=""
      obstacle=${whyNotOpened(node)}
      reasonHint="disk replaced"
      run=${(reason, write) => change(write, node, "eligibility", { Eligibility: "eligible", Reason: reason })}
      done="${node.name} is eligible."
      onClose=${onClose}
    >
      <p>Marks it eligible${!node.isExternal && ": it is no longer closed to new work"}.</p>
    <//>
  `;
}

/** Returns the words on the work that a purge loses, and the `consent` to that. */
function useLostWork(node) {
  // Unlike a list of allocations, a forced drain's plan counts those that the token cannot read.
  const { record: plan, error } = useRecord(
    !node.isExternal && `/v1/node/${node.id}/drain`,
    { deadline: -1, ...CURRENT },
    usePreviewVersion([node]),
  );
  if (node.isExternal) return [null, ""];
  if (error) return [html`<p class="is-down">Its work is not known: ${error.message}</p>`, "?"];
  if (!plan) return [html`<p class="dim">Asking what runs on it…</p>`, null];
  const count = sum(plan.Groups, leavingIn);
  if (!count) return [html`<p>No allocation is left on it.</p>`, "0"];
  const row = (group) => html`
    <p class="line">
      <span class="grow cut">${group.JobID || "a hidden job"}<span class="faint">${` ${group.TaskGroup}`}</span></span>
      <span class="dim">${leavingIn(group)}</span>
    </p>
  `;
  const words = html`
    <div class="box">
      <strong class="is-down">${plural(count, "allocation")} may still run, and will be lost</strong>
      <${Paged} items=${plan.Groups.filter(leavingIn)} step=${5} row=${row} />
      <p class="dim">Replacements may start while the old tasks still run.</p>
    </div>
  `;
  return [words, String(count)];
}

/** The holds for which the servers refuse a purge, as in `fsm/purges.py`. */
function whyNotPurged({ holds, status }) {
  const isExcused = ({ Owner }) =>
    ["agent", "agent:shutdown", "eligibility"].includes(Owner) ||
    (status === "down" && Owner.startsWith("rule:"));
  const pinning = holds.filter((one) => !isExcused(one));
  return pinning.length > 0 && `It cannot be purged while it is held ${heldBy(pinning)}.`;
}

function PurgeForm({ node, onClose }) {
  const change = useNodeChange([node]);
  const [work, consent] = useLostWork(node);
  const rest = node.isExternal
    ? ", and its metadata"
    : ". If its agent still runs, the agent stops its tasks, and joins again";
  return html`
    <${ActionForm}
      submit="Purge ${node.name}"
      consent=${consent === null ? null : `${node.status} ${consent}`}
      obstacle=${whyNotPurged(node)}
      reasonHint="decommissioned"
      run=${(reason, write) => change(write, node, "purge", { Reason: reason })}
      done="${node.name} is purged."
      onClose=${onClose}
    >
      <p>It is <strong>${node.status}</strong>. The cluster forgets it${rest}.</p>
      ${work}
    <//>
  `;
}
