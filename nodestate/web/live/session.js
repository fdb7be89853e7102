// Keeps the copy of the fleet current: note the index, read the lists, then follow the
// event stream from that index, on any server. After a gap everything is read again.
import {
  ApiError,
  currentServerLeft,
  read,
  readList,
  readPage,
  request,
  sleep,
  streamEvents,
  token,
} from "./api.js";
import { failureOf } from "./failures.js";
import * as store from "./fleet.js";
import { clearPast, loadTurns, noteTurns } from "./past.js";
import { redraw, redrawSoon } from "./redraw.js";

const RETRY_MS_MIN = 200;
const RETRY_MS_MAX = 3000;
/** The stream has a heartbeat at least every 30 s. */
const SILENCE_MS_MAX = 45_000;
/** Long enough to try each of five servers once. */
const PROBLEM_KEPT_MS = 5 * RETRY_MS_MAX;
const REFRESH_MS = 30_000;
const RESTARTING_MAX = 1000;
const ALL = { namespace: "*" };

const { fleet } = store;

export const session = {
  /** "loading", "live", or "denied" until another token is given. */
  phase: "loading",
  /** Since when the stream is broken, and why; 0 while it works. */
  lostAt: 0,
  problem: "",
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
let running = new AbortController();
let readingTurns = new AbortController();
let problemAt = 0;

export function startSession() {
  document.addEventListener("visibilitychange", restart);
  setInterval(() => refresh().catch(retryLater), REFRESH_MS);
  restart();
}

export function signIn(secret) {
  if (!secret) dispatchEvent(new Event("signout"));
  token.set(secret);
  forget("loading");
  restart();
}

function forget(phase) {
  readingTurns.abort();
  running.abort();
  Object.assign(session, { phase, permissions: null, lostAt: 0 });
  index = null;
  store.clearFleet();
  clearPast();
  redraw();
}

// A browser has six connections to a server for all its tabs: a hidden tab holds none.
function restart() {
  running.abort();
  running = new AbortController();
  if (!document.hidden) run(running.signal);
  redraw();
}

async function run(signal) {
  while (!signal.aborted) {
    try {
      await readPermissions(signal);
      if (topics().length) {
        if (index === null) await load(signal);
        await follow(signal);
      } else {
        await idle();
      }
    } catch (error) {
      if (signal.aborted) return;
      if (error.status === 403) return forget("denied");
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

async function readPermissions(signal) {
  const permissions = await read("/v1/acl/permissions");
  signal.throwIfAborted();
  const hasChanged = JSON.stringify(permissions) !== JSON.stringify(session.permissions);
  session.permissions = permissions;
  if (hasChanged && !may.doAnything()) index = null;
  if (!topics().length && !may.withVariables("list", "read", "write", "destroy")) {
    throw new ApiError(403, "Permission denied");
  }
}

/** A token that is only for variables has no events to follow. */
async function idle() {
  store.clearFleet();
  Object.assign(session, { phase: "live", lostAt: 0 });
  redrawSoon();
  await sleep(REFRESH_MS);
}

/** The topics that the token may follow: nodes, jobs and the ones that are given. */
function topics(...ofJobs) {
  return [
    ...(may.readNodes() ? ["Node"] : []),
    ...(may.readJobs() ? ["Job", "Deployment", ...ofJobs] : []),
  ];
}

/** Read a list; one that the token may not read is empty. */
async function readAllowed(path, query, convert) {
  try {
    return await readList(path, query, convert);
  } catch (error) {
    if (error.status === 403) return [];
    throw error;
  }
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
    { method: "HEAD" },
  );
  const [nodes, allocations, jobs, deployments, failures] = await Promise.all([
    readAllowed("/v1/nodes", { fields: store.NODE_FIELDS }),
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
  index = Number(head.headers.get("X-Nomad-Index"));
  session.phase = "live";
  redrawSoon();
  clearPast();
  readingTurns.abort();
  readingTurns = new AbortController();
  if (may.readNodes()) loadTurns(index, readingTurns.signal);
  await refreshUse();
}

/** Yield the stream's entries until it ends, or has been silent for too long. */
async function* entries(query, signal) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
  try {
    for await (const entry of streamEvents(
      query,
      AbortSignal.any([signal, silence.signal]),
    )) {
      clearTimeout(timer);
      yield entry;
      timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
    }
  } catch (error) {
    if (!silence.signal.aborted) throw error;
  } finally {
    clearTimeout(timer);
  }
}

async function follow(signal) {
  const query = { topic: topics("Allocation", "Evaluation", "Service"), index: index + 1 };
  for await (const entry of entries(query, signal)) {
    session.lostAt = 0;
    redrawSoon();
    if (entry.Gap) index = null;
    if (index === null) return;
    if (!entry.Events) continue;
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

async function refresh() {
  if (document.hidden || session.phase !== "live" || session.lostAt) return;
  await readPermissions(running.signal);
  if (index === null) restart();
  else await Promise.all([dropRemovedJobs(), refreshUse()]);
}

async function dropRemovedJobs() {
  const known = [...fleet.jobs.values()];
  if (!known.length) return;
  const listed = new Set(await readList("/v1/jobs", ALL, store.jobKey));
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
