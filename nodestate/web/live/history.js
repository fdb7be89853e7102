// Who changed what, and why: taken from the event stream, oldest first. The feed, the
// History view and looking back on the map all read this one list.
import { shortId } from "../format.js";
import { fleet, jobKey, stateOf } from "./fleet.js";

const CHANGES_MAX = 30_000;
const CHANGES_DROPPED_AT_ONCE = 1000;
/** The same change to many records within this time is one line. */
const LINE_MS = 60_000;

const ALLOCATION_VERBS = {
  running: "started",
  complete: "ended",
  failed: "failed",
  lost: "lost",
};
const DEPLOYMENT_VERBS = {
  successful: "deployed",
  failed: "failed to deploy",
  paused: "deployment paused",
};

/** No change of a node after `knownSince` is missing. */
export const past = { changes: [], knownSince: Date.now() };

export function clearHistory() {
  past.changes = [];
  past.knownSince = Date.now();
}

export function appendChanges(changes) {
  for (const change of changes) past.changes.push(change);
  if (past.changes.length <= CHANGES_MAX) return;
  past.changes = past.changes.slice(CHANGES_DROPPED_AT_ONCE - CHANGES_MAX);
  past.knownSince = past.changes[0].at;
}

export function prependChanges(changes) {
  if (!changes.length) return;
  past.changes = changes.concat(past.changes).slice(-CHANGES_MAX);
  past.knownSince = past.changes[0].at;
}

/** What is worth telling of an entry. Call it before the entry is applied to the fleet. */
export function changesOf({ Details: details, Events: events }) {
  if (!details) return [];
  const at = Math.min(Date.parse(details.Time), Date.now());
  const who = actorName(details.Actor, details.ActorName);
  return events
    .map(describe)
    .filter(Boolean)
    .map((what) => {
      const change = { at, who, reason: details.Reason, ...what };
      change.line = [Math.floor(at / LINE_MS), change.verb, who, change.reason].join();
      return change;
    });
}

/** The name of a token; nothing for servers, agents and requests without a token. */
export function actorName(actor = "", name = "") {
  return name || (/^[0-9a-f]{8}-/.test(actor) ? `token ${shortId(actor)}` : "");
}

function describe({
  Topic: topic,
  Type: type,
  Index: index,
  Payload: payload,
  Previous: previous,
}) {
  const raw = payload[topic];
  if (topic === "Node") return describeNode(raw, type, previous);
  let verb;
  if (
    topic === "Allocation" &&
    fleet.allocations.get(raw.ID)?.status !== raw.ClientStatus
  ) {
    verb = ALLOCATION_VERBS[raw.ClientStatus];
  } else if (topic === "Deployment") {
    verb = DEPLOYMENT_VERBS[raw.Status];
  } else if (topic === "Job" && type === "JobDeregistered") {
    verb = "stopped";
  } else if (topic === "Job" && raw.JobModifyIndex === index) {
    verb = raw.Version ? `updated to version ${raw.Version}` : "registered";
  }
  if (!verb) return null;
  const sign = /failed|lost/.test(verb) ? "down" : "job";
  return { topic, id: jobKey(raw), name: raw.JobID ?? raw.ID, verb, sign };
}

function describeNode(raw, type, previous) {
  const from = previous ? stateOf(previous) : "absent";
  const to = stateOf(raw);
  const change = { topic: "Node", id: raw.ID, name: raw.Name, from, sign: to };
  if (type === "NodeDeregistration") return { ...change, verb: "purged", sign: "closed" };
  if (from === to) return null;
  if (from === "absent") return { ...change, verb: "joined" };
  if (to === "down") return { ...change, verb: "went down" };
  if (from === "down") return { ...change, verb: "came back" };
  if (to === "draining") return { ...change, verb: "draining" };
  if (from === "draining") {
    return {
      ...change,
      verb: raw.LastDrain?.Status === "complete" ? "drained" : "stopped draining",
    };
  }
  if (to === "closed") return { ...change, verb: "closed" };
  if (from === "closed") return { ...change, verb: "opened" };
  return { ...change, verb: to === "ready" ? "became ready" : "restarted" };
}

/** The newest lines: each is its latest change, with the `names` and `count` of all. */
export function latestLines(limit, { isWanted = () => true, isPerRecord = false } = {}) {
  const lines = new Map();
  for (const change of past.changes.toReversed()) {
    if (!isWanted(change)) continue;
    const key = isPerRecord ? change.line + change.id : change.line;
    if (!lines.has(key)) {
      if (lines.size === limit) break;
      lines.set(key, { ...change, key, names: new Set(), count: 0 });
    }
    const line = lines.get(key);
    line.names.add(change.name);
    line.count++;
  }
  return [...lines.values()];
}

/** Return a function that gives a node's state at that time; "absent" before it joined. */
export function statesAt(at) {
  const states = new Map();
  for (const change of past.changes.toReversed()) {
    if (change.at <= at) break;
    if (change.topic === "Node") states.set(change.id, change.from);
  }
  return (node) => states.get(node.id) ?? node.state;
}
