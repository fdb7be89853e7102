// Who changed what, and why: taken from the event stream, oldest first. The feed, the
// History view and looking back on the map all read this one list.
import { shortId } from "../format.js";
import { fleet, jobKey, stateOf } from "./fleet.js";

const CHANGES_MAX = 20_000;
const CHANGES_DROPPED_AT_ONCE = 4000;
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

/** The same in lines: each is its latest change, with the `names` and `count` of all. */
let lines = new Map();

export const clearHistory = () => replaceChanges([]);

export function appendChanges(changes) {
  for (const change of changes) {
    past.changes.push(change);
    addToLine(lines, lineKey(change), change);
  }
  if (past.changes.length > CHANGES_MAX) {
    replaceChanges(past.changes.slice(CHANGES_DROPPED_AT_ONCE - CHANGES_MAX));
  }
}

export function prependChanges(changes) {
  if (changes.length) replaceChanges(changes.concat(past.changes).slice(-CHANGES_MAX));
}

function replaceChanges(changes) {
  past.changes = changes;
  past.knownSince = changes[0]?.at ?? Date.now();
  lines = toLines(changes, lineKey);
}

/** What is worth telling of an entry. Call it before the entry is applied to the fleet. */
export function changesOf({ Details: details, Events: events }) {
  if (!details) return [];
  const at = Math.min(Date.parse(details.Time), Date.now());
  const who = actorName(details.Actor, details.ActorName);
  return events
    .map(describe)
    .filter(Boolean)
    .map((what) => ({ at, who, reason: details.Reason, ...what }));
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
  } else if (topic === "Job" && raw.ParentID && raw.CreateIndex === index) {
    const parent = { JobID: raw.ParentID, Namespace: raw.Namespace };
    verb = raw.ID.startsWith(`${raw.ParentID}/periodic-`) ? "launched" : "dispatched";
    return { topic, id: jobKey(parent), name: raw.ParentID, verb, sign: "job" };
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

const lineKey = ({ at, verb, who, reason }) =>
  [Math.floor(at / LINE_MS), verb, who, reason].join();

function addToLine(byKey, key, change) {
  const line = byKey.get(key) ?? { key, names: new Set(), count: 0 };
  Object.assign(line, change);
  line.names.add(change.name);
  line.count++;
  byKey.delete(key); // so that it moves to the end
  byKey.set(key, line);
}

function toLines(changes, keyOf) {
  const byKey = new Map();
  for (const change of changes) addToLine(byKey, keyOf(change), change);
  return byKey;
}

const newest = (byKey, limit) => [...byKey.values()].slice(-limit).reverse();

export const latestLines = (limit) => newest(lines, limit);

/** The latest changes that match, with a line for each node or job. */
export function matchingLines(limit, matches) {
  const keyOf = (change) => lineKey(change) + change.id;
  return newest(toLines(past.changes.filter(matches), keyOf), limit);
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
