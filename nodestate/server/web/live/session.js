// Keeps the copy of the fleet current: note the index, read the lists, then follow the
// event stream from that index, on any server. After a gap everything is read again.
//
// A session is one token's use of the page, and `forget` is the only end of it.
import {
  ApiError,
  CURRENT,
  currentServerLeft,
  patience,
  read,
  readList,
  readPage,
  request,
  sleep,
  STATE_AGE_MS_MAX,
  streamEvents,
  token,
} from "./api.js";
import { failureOf } from "./failures.js";
import * as store from "./fleet.js";
import { readNodes } from "./nodelist.js";
import { clearPast, loadTurns, noteTurns } from "./past.js";
import { redraw, redrawSoon } from "./redraw.js";

const RETRY_MS_MIN = 200;
const RETRY_MS_MAX = 3000;
/** How long a stream may say that its server is behind, before it is opened again. */
const BEHIND_MS_MAX = 3000;
/** Long enough to try each of five servers once. */
const PROBLEM_KEPT_MS = 5 * RETRY_MS_MAX;
/** No stream tells a token for variables alone that it was deleted, or has expired. */
const TOKEN_CHECK_MS = 3000;
/** Longer than an election, and than trying each server. */
const REFUSAL_DOUBTED_MS = 20_000;
const REFRESH_MS = 30_000;
const RESTARTING_MAX = 1000;
const ALL = { namespace: "*" };

const { fleet } = store;

export const session = {
  /** "loading", "live", or "denied" until another token is given. */
  phase: "loading",
  /** Rises when a session ends. It is the key of all views, which so lose their state. */
  number: 0,
  /** Whether the servers have refused the last token, which is then no longer stored. */
  wasRefused: false,
  /** Since when the stream is broken, and why; 0 while it works. */
  lostAt: 0,
  problem: "",
  /** The latest time at which the stream's server is known to have been current. */
  heardAt: Infinity,
  /** The answer of /v1/acl/permissions. */
  permissions: null,
};

export const may = {
  readNodes: () => Boolean(session.permissions?.Node),
  writeNodes: () => session.permissions?.Node === "write",
  readServerLog: () => Boolean(session.permissions?.Agent),
  readJobs: () =>
    Object.keys(session.permissions?.Namespaces ?? {}).some((name) =>
      may.inNamespace(name, "read-job"),
    ),
  /** Whether the token has one of the capabilities there. */
  inNamespace(name, ...capabilities) {
    const granted = session.permissions?.Namespaces[name];
    const isGranted = (one) => Array.isArray(granted) && granted.includes(one);
    return may.doAnything() || capabilities.some(isGranted);
  },
  /** Whether it may parse, plan and register a job there; without a name, anywhere. */
  runJobs: (name) =>
    name === undefined
      ? may.doAnything() || Object.keys(session.permissions.Namespaces).some(may.runJobs)
      : may.inNamespace(name, "submit-job") ||
        ["parse-job", "plan-job", "register-job"].every((one) =>
          may.inNamespace(name, one),
        ),
  /** Whether it may "list", "read", "write" or "destroy" the variables of any path. */
  withVariables: (...capabilities) =>
    may.doAnything() ||
    capabilities.some((one) => session.permissions?.Variables?.includes(one)),
  doAnything: () =>
    session.permissions?.ACLsEnabled === false || Boolean(session.permissions?.Management),
};

/** The last entry that the copy has; null when the lists have to be read. */
let index = null;
export const copiedIndex = () => index ?? 0;
let secret = token.get();
let running = new AbortController();
let readingTurns = new AbortController();
let problemAt = 0;
/** Since when no server has accepted the token, and some have refused it; else 0. */
let refusedAt = 0;

export function startSession() {
  document.addEventListener("visibilitychange", restart);
  setInterval(() => checkToken().catch(retryLater), TOKEN_CHECK_MS);
  setInterval(() => refresh().catch(retryLater), REFRESH_MS);
  restart();
}

/** With an empty secret, sign out. */
export function signIn(next) {
  token.set(next);
  forget("loading");
  restart();
}

function deny() {
  session.wasRefused = Boolean(token.get());
  token.set("");
  forget("denied");
}

/** Drop all that was read or typed. What a module keeps of it, it drops at "signout". */
function forget(phase) {
  const wasLive = session.phase === "live";
  readingTurns.abort();
  running.abort();
  Object.assign(session, { phase, permissions: null, lostAt: 0, problem: "" });
  session.heardAt = Infinity;
  session.number++;
  secret = token.get();
  index = null;
  store.clearFleet();
  clearPast();
  if (wasLive) dispatchEvent(new Event("signout"));
  redraw();
}

// A browser has six connections to a server for all its tabs: a hidden tab holds none.
function restart() {
  // "Back" brings this page out of the browser's cache, also after a later page of the same
  // tab has signed out, or has signed somebody else in.
  if (token.get() !== secret) forget("loading");
  running.abort();
  running = new AbortController();
  if (!document.hidden && session.phase !== "denied") run(running.signal);
  redraw();
}

async function run(signal) {
  while (!signal.aborted) {
    try {
      await readPermissions(signal);
      if (!topics().length) return idle();
      if (index === null) await load(signal);
      await follow(signal);
    } catch (error) {
      if (signal.aborted) return;
      // A live session is ended by `readPermissions` alone, in the next round.
      if (error.status === 403 && session.phase !== "live") return deny();
      // Of the servers that are tried in turn, one that gives a reason is worth quoting.
      const problem = error.status ? error.message : "";
      if (problem) problemAt = Date.now();
      if (problem || Date.now() - problemAt > PROBLEM_KEPT_MS) session.problem = problem;
      session.lostAt ||= Date.now();
      redrawSoon();
    }
    const lostMs = session.lostAt && Date.now() - session.lostAt;
    await sleep(Math.min(RETRY_MS_MIN + lostMs / 10, RETRY_MS_MAX));
  }
}

/** Throws a 403 also for a token that may read nothing. */
async function askPermissions(query) {
  const permissions = await read("/v1/acl/permissions", query);
  const readsJobs = Object.values(permissions.Namespaces).some((granted) =>
    granted.includes("read-job"),
  );
  if (permissions.Node || permissions.Variables?.length || readsJobs) return permissions;
  throw new ApiError(403, "Permission denied");
}

/**
 * A follower that lags may not know a new token or its policy yet, so the leader is asked too.
 * Without a leader, a live session goes on for a while: an election must not cost a draft.
 */
async function confirmRefusal(refusal) {
  if (refusal.status !== 403) throw refusal;
  refusedAt ||= Date.now();
  const isDoubted = Date.now() - refusedAt < REFUSAL_DOUBTED_MS;
  return askPermissions(CURRENT).catch((error) => {
    throw session.phase === "live" && isDoubted ? error : refusal;
  });
}

/** Returns whether all has to be read again. A refusal ends the session. */
async function readPermissions(signal) {
  const permissions = await askPermissions()
    .catch(confirmRefusal)
    .catch((error) => {
      if (error.status === 403 && !signal.aborted) deny();
      throw error;
    });
  signal.throwIfAborted();
  refusedAt = 0;
  const hasChanged = JSON.stringify(permissions) !== JSON.stringify(session.permissions);
  session.permissions = permissions;
  const isOutdated = hasChanged && !may.doAnything();
  if (isOutdated) index = null;
  return isOutdated;
}

/** A token that is only for variables has no events to follow. */
function idle() {
  if (index === null) store.clearFleet();
  index = 0;
  Object.assign(session, { phase: "live", lostAt: 0, heardAt: Infinity });
  redrawSoon();
}

/** The topics that the token may follow: nodes, jobs and the ones that are given. */
function topics(...ofJobs) {
  return [
    ...(may.readNodes() ? ["Node"] : []),
    ...(may.readJobs() ? ["Job", "Deployment", ...ofJobs] : []),
  ];
}

/** Only its tasks tell an allocation that waits for a restart from one that starts. */
async function readRestarts(allocations) {
  const pending = allocations.filter((one) => one.status === "pending");
  if (!pending.length) return;
  const { record } = await readPage("/v1/allocations", {
    ...ALL,
    filter: 'ClientStatus == "pending" and TaskStates is not empty',
    fields: "TaskStates,DeploymentStatus",
    per_page: RESTARTING_MAX,
  });
  const failures = new Map(record.map((raw) => [raw.ID, failureOf(raw)]));
  for (const one of pending) one.failure = failures.get(one.id);
}

async function load(signal) {
  const left = currentServerLeft();
  const head = await request(
    "/v1/event/stream",
    { ...ALL, stale: "", topic: topics() },
    { method: "HEAD", ...patience("/v1/event/stream") },
  );
  // Behind a proxy, a list may come from a server that lags: the stream starts at the oldest.
  let oldest = Number(head.headers.get("X-Nomad-Index"));
  const onApplied = (applied) => (oldest = Math.min(oldest, applied));
  // A list that the token may not read is empty.
  const readAllowed = (path, query, convert) =>
    readList(path, query, convert, onApplied).catch((error) => {
      if (error.status === 403) return [];
      throw error;
    });
  const [nodes, allocations, jobs, deployments, failures] = await Promise.all([
    readNodes(store.NODE_FIELDS, (query) => readAllowed("/v1/nodes", query)),
    readAllowed(
      "/v1/allocations",
      { ...ALL, fields: store.ALLOCATION_FIELDS },
      store.toAllocation,
    ),
    readAllowed("/v1/jobs", ALL),
    readAllowed("/v1/deployments", ALL),
    readAllowed("/v1/evaluations", { ...ALL, filter: "FailedTGAllocs is not empty" }),
  ]);
  await readRestarts(allocations);
  signal.throwIfAborted();
  // Another server's lists may be older than the index: events would be missed.
  left.throwIfAborted();
  store.clearFleet();
  nodes.forEach(store.keepNode);
  allocations.sort((a, b) => a.index - b.index).forEach(store.keepAllocation);
  jobs.forEach(store.keepJob);
  deployments.forEach(store.keepDeployment);
  failures
    .sort((a, b) => a.ModifyIndex - b.ModifyIndex || a.ModifyTime - b.ModifyTime)
    .forEach(store.keepFailures);
  index = oldest;
  Object.assign(session, { phase: "live", heardAt: Date.now() });
  redrawSoon();
  clearPast();
  readingTurns.abort();
  readingTurns = new AbortController();
  if (may.readNodes()) loadTurns(index, readingTurns.signal);
  await refreshUse();
}

/**
 * Yield the stream's entries until it ends, or its server is silent or behind for too long.
 * A proxy may then give the next stream to another server.
 *
 * A heartbeat has `currentAt`: the latest time at which the stream is known to have been current.
 */
async function* entries(query, signal) {
  const askedAt = Date.now();
  let behindAt = 0;
  try {
    for await (const entry of streamEvents(query, signal)) {
      if ("AgeMs" in entry) {
        // A heartbeat may have waited behind large entries, so its arrival says too little.
        const caughtUpAt = Math.min(Date.now(), askedAt + (entry.CaughtUpMs ?? Infinity));
        entry.currentAt = caughtUpAt - entry.AgeMs;
      }
      const isBehind = Date.now() - entry.currentAt > STATE_AGE_MS_MAX;
      behindAt = isBehind ? behindAt || Date.now() : 0;
      yield entry;
      if (isBehind && Date.now() - behindAt >= BEHIND_MS_MAX) return;
    }
  } catch (error) {
    if (error.name !== "TimeoutError") throw error;
  }
}

async function follow(signal) {
  const query = { topic: topics("Allocation", "Evaluation", "Service"), index: index + 1 };
  for await (const entry of entries(query, signal)) {
    if (session.lostAt || entry.Events || entry.Gap) redrawSoon();
    session.lostAt = 0;
    if (entry.Gap) index = null;
    if (index === null) return;
    if (!entry.Events) {
      // A server that is further behind does not make the copy older than it was.
      session.heardAt = Math.max(session.heardAt, entry.currentAt ?? 0);
      continue;
    }
    noteTurns(entry);
    entry.Events.forEach(apply);
    index = Math.max(index, entry.Index);
  }
}

function apply({ Topic: topic, Type: type, Payload: payload, JobVersion: version }) {
  const raw = payload[topic];
  if (topic === "Node" && type === "NodeDeregistration") store.dropNode(raw.ID);
  else if (topic === "Node") store.keepNode(raw);
  else if (topic === "Allocation") {
    store.keepAllocation({ ...store.toAllocation(raw), version });
  } else if (topic === "Service") fleet.servicesVersion++;
  else if (topic === "Evaluation") store.keepEvaluation(raw);
  else if (topic === "Deployment") store.keepDeployment(raw);
  else if (topic === "Job" && payload.Deleted) store.dropJob(store.jobKey(raw));
  else if (topic === "Job") store.keepJob(raw);
}

// What no event tells of is read again from time to time.

const retryLater = (error) => console.warn("refresh failed, will be retried:", error);

async function checkToken() {
  const { signal } = running;
  // `run` asks while the stream is broken. A hidden tab has no `run`, and must be cleared too.
  if (session.phase !== "live" || (session.lostAt && !document.hidden)) return;
  try {
    if (await readPermissions(signal)) restart();
  } catch (error) {
    if (signal.aborted) return;
    if (topics().length) throw error;
    restart(); // without a stream, nothing else would notice that the servers are gone
  }
}

async function refresh() {
  if (document.hidden || session.phase !== "live" || session.lostAt) return;
  await Promise.all([dropRemovedJobs(), refreshUse()]);
}

async function dropRemovedJobs() {
  const known = [...fleet.jobs.values()];
  if (!known.length) return;
  // A server that lags would not list a new job.
  const listed = new Set(await readList("/v1/jobs", { ...ALL, ...CURRENT }, store.jobKey));
  for (const job of known) {
    if (!listed.has(job.key) && fleet.jobs.get(job.key) === job) store.dropJob(job.key);
  }
  redrawSoon();
}

/** A token may not see all allocations: then only the server knows how full nodes are. */
async function refreshUse() {
  if (may.doAnything() || !may.readNodes()) return;
  for (const raw of await readList("/v1/nodes", { fields: "Allocated" })) {
    const node = fleet.nodes.get(raw.ID);
    const { CPU: cpu, MemoryMB: memory, DiskMB: disk } = raw.Allocated;
    if (node) node.used = { cpu, memory, disk };
  }
  redrawSoon();
}
