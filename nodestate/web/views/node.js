// A node's details: may it be taken out of service?
import { byName, capitalize, join, number, plural, shortId, when } from "../format.js";
import { html } from "../html.js";
import { write } from "../live/api.js";
import { allocationsOn, fleet, isLive } from "../live/fleet.js";
import { actorName, past } from "../live/history.js";
import { may } from "../live/session.js";
import { link } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { DrainForm, DrainProgress, StopDrainForm } from "./drain.js";
import { AllocationList, Bar, Events, Facts, Panel, useRecord } from "./parts.js";

const CLOSE = { label: "Close to new work", key: "c", Form: CloseForm };
const OPEN = { label: "Open", key: "o", Form: OpenForm };
const DRAIN = { label: "Drain", key: "d", Form: DrainForm };
const STOP_DRAIN = { label: "Stop the drain", key: "o", Form: StopDrainForm };
const PURGE = { label: "Purge", key: "p", Form: PurgeForm };
const ACTIONS = {
  ready: [CLOSE, DRAIN],
  starting: [CLOSE, DRAIN],
  closed: [OPEN, DRAIN],
  draining: [STOP_DRAIN],
  down: [PURGE],
};

/** Nomad's messages in the words that the rest of the page uses. */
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

export function NodePanel({ id }) {
  const node = fleet.nodes.get(id);
  return html`
    <${Panel} title=${node?.name ?? "No such node"} back=${link("clients")}>
      ${
        node
          ? html`<${NodeDetails} node=${node} />`
          : html`<section class="dim">It was purged, or the address is wrong.</section>`
      }
    <//>
  `;
}

function NodeDetails({ node }) {
  const { record } = useRecord(`/v1/node/${node.id}`, {}, node.index);
  const allocations = allocationsOn(node.id).filter(isLive).sort(byName);
  const events = (record?.Events ?? []).map((raw) => toEvent(node, raw)).reverse();
  const isOutOfService = node.state === "closed" || node.state === "draining";
  const cause =
    isOutOfService &&
    events.find(({ what }) => what === "Closed" || what === "Drain started");
  return html`
    <section>
      <p class="dim">
        <strong class="is-${node.state}">
          ${capitalize(node.state === "down" ? node.status : node.state)}
        </strong>
        ${stateSentence(node, allocations)}
      </p>
      ${cause?.why && html`<blockquote>${cause.why}</blockquote>`}
      ${node.state === "draining" && html`<${DrainProgress} node=${node} />`}
      ${may.writeNodes() && html`<${Actions} actions=${ACTIONS[node.state]} node=${node} />`}
    </section>
    <section>
      <h3>
        ${may.readJobs() ? `Reserved by ${plural(allocations.length, "allocation")}` : "Reserved"}
      </h3>
      <${Reserved} node=${node} />
      <${AllocationList}
        allocations=${allocations}
        noteOf=${({ id }) => html`<code>${shortId(id)}</code>`}
      />
    </section>
    <section>
      <h3>Last changes</h3>
      <${Events} events=${events} />
    </section>
    ${record && html`<${NodeFacts} record=${record} />`}
  `;
}

function stateSentence(node, allocations) {
  // A token with limited rights does not see every allocation, and must not be told that
  // the machine is idle.
  const isIdle = may.doAnything() && !allocations.length;
  return {
    ready: ". Takes new work.",
    starting: ". Its agent has registered and is not ready yet.",
    down: ` since ${when(node.statusAt)}. Its agent sends no heartbeats.`,
    draining: ". Takes no new work, and what runs here is moved.",
    closed: `. Takes no new work.${isIdle ? " Nothing runs here." : ""}`,
  }[node.state];
}

function toEvent(node, { Message: message, Timestamp: timestamp, Details: details }) {
  const at = Date.parse(timestamp);
  // Without a reason the node's own event names nobody, but the event stream does.
  const streamed = () =>
    past.changes.findLast((change) => change.at === at && change.id === node.id);
  const who = actorName(details?.actor, details?.actor_name) || streamed()?.who;
  return {
    at,
    what: EVENT_WORDS.get(message) ?? message,
    why: join([who && `by ${who}`, details?.reason], ": "),
  };
}

export function Reserved({ node }) {
  return html`
    <div class="gauges">
      <${Gauge} node=${node} resource="cpu" label="CPU" unit="GHz" scale=${1000} />
      <${Gauge} node=${node} resource="memory" label="Memory" unit="GiB" scale=${1024} />
    </div>
  `;
}

function Gauge({ node, resource, label, unit, scale }) {
  const [used, total] = [node.used[resource], node.capacity[resource]];
  return html`
    <span class="dim">${label}</span>
    <${Bar} parts=${{ used }} total=${total} />
    <span class="right">${number(used / scale)} of ${number(total / scale)} ${unit}</span>
  `;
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
    Address: record.HTTPAddr,
    Drivers: join(
      drivers.map(([name, driver]) => (driver.Healthy ? name : `${name} (unhealthy)`)),
    ),
    ID: html`<code>${record.ID}</code>`,
  };
  const folded = (name) =>
    Object.keys(record[name] ?? {}).length > 0 &&
    html`
      <details>
        <summary>${name}</summary>
        <${Facts} facts=${record[name]} />
      </details>
    `;
  return html`
    <section>
      <h3>Facts</h3>
      <${Facts} facts=${facts} />
      ${["Meta", "Attributes"].map(folded)}
    </section>
  `;
}

export const setEligibility = (node, eligibility, reason) =>
  write(`/v1/node/${node.id}/eligibility`, { Eligibility: eligibility, Reason: reason });

function CloseForm({ node, onClose }) {
  return html`
    <${ActionForm}
      submit="Close ${node.name}"
      reasonHint="disk swap, ticket 4127"
      run=${(reason) => setEligibility(node, "ineligible", reason)}
      undo=${() => setEligibility(node, "eligible")}
      done="${node.name} takes no new work."
      onClose=${onClose}
    >
      <p>Marks it ineligible: no new work comes, and what runs here stays.</p>
    <//>
  `;
}

function OpenForm({ node, onClose }) {
  return html`
    <${ActionForm}
      submit="Open ${node.name}"
      reasonHint="disk replaced"
      run=${(reason) => setEligibility(node, "eligible", reason)}
      done="${node.name} takes work again."
      onClose=${onClose}
    >
      <p>Marks it eligible: work can be placed here again.</p>
    <//>
  `;
}

function PurgeForm({ node, onClose }) {
  const warning = html`
    <p class="is-down" role="alert">It has come back. What runs on it would be lost.</p>
  `;
  return html`
    <${ActionForm}
      submit="Purge ${node.name}"
      reasonHint="decommissioned"
      run=${(reason) => write(`/v1/node/${node.id}/purge`, { Reason: reason })}
      done="${node.name} is purged."
      onClose=${onClose}
    >
      <p>The cluster forgets it. If its agent still runs, it joins again.</p>
      ${node.state !== "down" && warning}
    <//>
  `;
}
