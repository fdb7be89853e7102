// The page's copy of the cluster's state. Records are cut down to what is drawn.
import { hostPort, join, plural, some, sum } from "../format.js";
import { isActive } from "./deployments.js";
import { failureOf } from "./failures.js";

const ENDED_ALLOCATIONS_MAX = 5000;
/** A shorter text is a part of too many values: "r1" would also find the rack "r12". */
const PART_CHARACTERS_MIN = 3;
const NO_NODE = "no node is ready in its datacenters and pool";

export const fleet = {
  nodes: new Map(),
  allocations: new Map(),
  // These three are by job key.
  jobs: new Map(),
  deployments: new Map(),
  unplaced: new Map(),
  /** Rises when all is read anew, as after a restore: views then read their records again. */
  copyVersion: 0,
  /** Rises when a node joins, leaves or changes its place: the map is laid out again. */
  layoutVersion: 0,
  /** Rises when a node's metadata changes: searches and groups are made again. */
  metaVersion: 0,
  /** Rises when a node joins, leaves, changes its status, or is opened while it is down. */
  statusVersion: 0,
  /** Rises when a node's unhealthy conditions are other ones: searches are made again. */
  healthVersion: 0,
  /** Rises with every change of an allocation or an evaluation. */
  workVersion: 0,
  /** Rises when a job that has had a failure changes, or its allocations do; 0 until then. */
  failuresVersion: 0,
  /** Rises with every change of a service. Views read the instances that they show. */
  servicesVersion: 0,
};
const allocationsByNode = new Map();
const allocationsByJob = new Map();
const childrenByJob = new Map();
const endedIds = new Set();
/** What `workOf` has counted for a job, until one of its allocations changes. */
const workByJob = new Map();
const jobsWithFailures = new Set();
/** The failed allocations and deployments that still matter, as the servers say; unset if they cannot. */
let failedIds = new Set();
/** Deployments that have just failed. They stay in sight until the servers were asked again. */
const unjudgedIds = new Set();

export function clearFleet() {
  const { nodes, allocations, jobs, deployments, unplaced } = fleet;
  for (const table of [nodes, allocations, jobs, deployments, unplaced]) table.clear();
  const indexes = [allocationsByNode, allocationsByJob, childrenByJob, endedIds, workByJob];
  for (const index of [...indexes, jobsWithFailures, unjudgedIds]) index.clear();
  fleet.copyVersion++;
  fleet.layoutVersion++;
  fleet.workVersion++;
  fleet.servicesVersion++;
}

// Nodes

export const GROUPINGS = ["datacenter", "pool", "class", "rack"];
export const NODE_FIELDS =
  "Name,Datacenter,NodePool,NodeClass,Address,Meta,Status," +
  "SchedulingEligibility,Drain,Capacity,ModifyIndex,Attributes.nomad.version," +
  "Attributes.nodestate.version,Attributes.nomad.revision," +
  "Attributes.nomad.advertise.address,Attributes.unique.nodestate.adopted," +
  "Holds,Conditions,DoubtedUntil,External";

/** Beside `GROUPINGS`, "meta.team" groups by the key "team" of the metadata. */
export const META = "meta.";
export const isMetaGrouping = (grouping = "") => grouping.startsWith(META);
export const groupingName = (grouping) =>
  isMetaGrouping(grouping) ? grouping.slice(META.length) : grouping;

/** The name of a node's group. A key may be any text, such as "constructor". */
export function groupOf(node, grouping) {
  if (!isMetaGrouping(grouping)) return node[grouping];
  const key = groupingName(grouping);
  return (Object.hasOwn(node.meta, key) && node.meta[key]) || `no ${key}`;
}

/** The keys of all nodes' metadata, the most common first. */
export function metaKeys() {
  const counts = new Map();
  for (const { meta } of fleet.nodes.values()) {
    for (const key of Object.keys(meta)) counts.set(key, (counts.get(key) ?? 0) + 1);
  }
  return [...counts.keys()].sort((a, b) => counts.get(b) - counts.get(a));
}

/** Which agent runs a node, by the rules of `Node` in model/node.py. */
export function agentOf({ Attributes: attributes, External: isExternal }) {
  if (isExternal) return "external";
  const { "nodestate.version": own, "nomad.version": version = "" } = attributes ?? {};
  const has = (name) => name in (attributes ?? {});
  if (has("unique.nodestate.adopted") || (own && has("nomad.advertise.address"))) {
    return "simulated";
  }
  if (version.endsWith("+nodestate")) return join(["nodestate", own], " ");
  return has("nomad.revision") ? `Nomad ${version}` : "";
}

/** Why an eligible node gets no new work: no driver, or a rule of model/avoidance.py. */
function avoidedFor(raw) {
  const { Conditions: conditions, External: isExternal } = raw;
  if (isExternal) return "";
  const { unreachable, "read-only": disk } = conditions ?? {};
  if (unreachable?.Status === "unhealthy" && unreachable.Source === "nodestate-servers") {
    return "unreachable";
  }
  if (disk?.Status === "unhealthy") return "read-only";
  // Of a list, only the nodes that may lack a driver have the key: see `readNodes`.
  return "Drivers" in raw && !hasDriver(raw) ? "driverless" : "";
}

/** Whether any task could run on a node, by the rule of `has_driver` in planning/ranking.py. */
function hasDriver({ Drivers: drivers, Attributes: attributes }) {
  const isUsable = (driver) => driver.Detected && driver.Healthy;
  const isOnlyAttribute = ([key, value]) =>
    /^driver\.[^.]+$/.test(key) &&
    !Object.hasOwn(drivers ?? {}, key.slice("driver.".length)) &&
    /^(1|t|true)$/i.test(value);
  return (
    Object.values(drivers ?? {}).some(isUsable) ||
    Object.entries(attributes ?? {}).some(isOnlyAttribute)
  );
}

/** Status, drain and eligibility in one word. Only a node that is "ready" gets new work. */
export function stateOf(raw) {
  if (raw.Status === "down" || raw.Status === "disconnected") return "down";
  if (raw.Drain) return "draining";
  if (raw.SchedulingEligibility === "ineligible") return "closed";
  if (raw.Status !== "ready") return "starting";
  return avoidedFor(raw) ? "avoided" : "ready";
}

/** Down while it is closed: that is maintenance, and no failure. */
export const isInMaintenance = (node) => node?.state === "down" && !node.isOpen;

const cpuOf = (resources) => resources?.Cpu?.CpuShares ?? 0;
const memoryOf = (resources) => resources?.Memory?.MemoryMB ?? 0;
const diskOf = (resources) => resources?.Disk?.DiskMB ?? 0;

/** A list has every node's `Address`, but an event has only an agent's `HTTPAddr`. */
function addressOf(raw) {
  if (raw.Address) return raw.Address;
  const [, ipv6, host] = /^(?:\[(.*)]|([^:]*)):[^:]*$/.exec(raw.HTTPAddr ?? "") ?? [];
  return ipv6 ?? host ?? "";
}

export const placeOf = (raw) => ({
  name: raw.Name,
  datacenter: raw.Datacenter,
  pool: raw.NodePool || "default",
  class: raw.NodeClass || "no class",
  rack: raw.Meta?.rack || "no rack",
  address: addressOf(raw),
});

export const conditionOf = (raw) => ({
  isExternal: Boolean(raw.External),
  state: stateOf(raw),
  status: raw.Status,
  avoidedFor: avoidedFor(raw),
  isOpen: raw.SchedulingEligibility === "eligible",
  isDraining: Boolean(raw.Drain),
  holds: raw.Holds ?? [],
  /** The names of its unhealthy conditions. */
  ailments: Object.values(raw.Conditions ?? {})
    .filter((one) => one.Status === "unhealthy")
    .map((one) => one.Name),
  /** 0 unless the servers doubt the network, and wait for the node's work. */
  waitedUntil: (raw.Status === "disconnected" && Date.parse(raw.DoubtedUntil)) || 0,
  index: raw.ModifyIndex,
});

/** The node events that begin an outage, with its cause, and those that end one. */
const CAUSE_OF_EVENT = new Map([
  ["Node heartbeat missed", "ttl"],
  ["Node reported down", "reported"],
  ["Node reported ready", ""],
  ["Node re-registered", ""],
  ["Node reregistered by heartbeat", ""],
]);

/**
 * The `{from, cause}` of a node's lasting outage, if the node's events still tell.
 * `StatusUpdatedAt` is not that time: closing a node moves it too.
 */
export function outageInEvents(raw) {
  const event = raw?.Events?.findLast((one) => CAUSE_OF_EVENT.has(one.Message));
  const cause = CAUSE_OF_EVENT.get(event?.Message);
  return cause ? { from: Date.parse(event.Timestamp), cause } : null;
}

/** A purged node may join again before its allocations have been marked lost. */
function newNode(id) {
  const live = allocationsOn(id).filter(isLive);
  const total = (resource) => sum(live, (allocation) => allocation[resource]);
  return { id, used: { cpu: total("cpu"), memory: total("memory"), disk: total("disk") } };
}

/** Take a node from the list or an event. It stays the same object: the map holds it. */
export function keepNode(raw) {
  const node = fleet.nodes.get(raw.ID) ?? newNode(raw.ID);
  const place = placeOf(raw);
  if (Object.keys(place).some((key) => node[key] !== place[key])) fleet.layoutVersion++;
  const available = (amountOf) =>
    amountOf(raw.NodeResources) - amountOf(raw.ReservedResources);
  const condition = conditionOf(raw);
  if (String(node.ailments) !== String(condition.ailments)) fleet.healthVersion++;
  const endsMaintenance = condition.state === "down" && condition.isOpen && !node.isOpen;
  if (node.status !== condition.status || endsMaintenance) {
    fleet.statusVersion++;
    node.statusVersion = fleet.statusVersion;
  }
  const meta = raw.Meta ?? {};
  if (!node.meta || JSON.stringify(node.meta) !== JSON.stringify(meta)) fleet.metaVersion++;
  Object.assign(node, place, condition, {
    meta,
    agent: agentOf(raw),
    capacity: {
      cpu: raw.Capacity?.CPU ?? available(cpuOf),
      memory: raw.Capacity?.MemoryMB ?? available(memoryOf),
      disk: raw.Capacity?.DiskMB ?? available(diskOf),
    },
  });
  fleet.nodes.set(node.id, node);
}

export function dropNode(id) {
  fleet.nodes.delete(id);
  fleet.statusVersion++;
  fleet.layoutVersion++;
}

/** How much of a node's "cpu" or "memory" is reserved, from 0 to 1. */
export function shareUsed(node, resource) {
  return Math.max(0, Math.min(1, node.used[resource] / (node.capacity[resource] || 1)));
}

/** A node that is down counts as that alone. One that has left has no `ailments`. */
export const isAiling = (node) => node.state !== "down" && node.ailments?.length > 0;

function valueMatches(value, text) {
  const lower = value.toLowerCase();
  return text.length < PART_CHARACTERS_MIN ? lower === text : lower.includes(text);
}

export const addressMatches = ({ address }, text) =>
  address.toLowerCase().startsWith(text) || valueMatches(address, text);

/** The first key of a node's metadata whose value is found by this lower-case text. */
export const matchingMetaKey = ({ meta }, text) =>
  Object.keys(meta).find((key) => valueMatches(meta[key], text));

/** A node's id keeps the letter case in which it was registered; an address may have another. */
export function nodeIdFor(typed) {
  if (!typed || fleet.nodes.has(typed)) return typed;
  const lower = typed.toLowerCase();
  return [...fleet.nodes.keys()].find((id) => id.toLowerCase() === lower) ?? typed;
}

/** Whether a node is found by a search for this lower-case text. */
export function nodeMatches(node, text) {
  return (
    !text ||
    node.name.toLowerCase().includes(text) ||
    addressMatches(node, text) ||
    (text.length >= 4 && node.id.toLowerCase().startsWith(text)) ||
    GROUPINGS.some((key) => node[key].toLowerCase() === text) ||
    node.ailments?.some((name) => name.toLowerCase() === text) ||
    matchingMetaKey(node, text) !== undefined
  );
}

// Allocations

export const ALLOCATION_FIELDS =
  "Name,Namespace,NodeID,NodeName,JobID,JobVersion,TaskGroup,ClientStatus,DesiredStatus," +
  "DesiredTransition,DeploymentStatus,CreateIndex,CreateTime,ModifyIndex,Allocated," +
  "ClientDescription";
/** Such an allocation is `complete` for the servers. The page calls it "timed out". */
const TIMED_OUT = "allocation exceeded max_run_duration";
/** Such batch work has failed, although a drain had told it to stop. */
const CUT_SHORT = "Tasks were killed before their work was done";

export const isLive = ({ status }) => status !== "complete" && !hasFailed({ status });
export const hasFailed = ({ status }) => ["failed", "lost", "timed out"].includes(status);
const isFailure = (allocation) => hasFailed(allocation) && allocation.status !== "lost";
export const allocationsOn = (nodeId) => [...(allocationsByNode.get(nodeId) ?? [])];
export const allocationsOf = (key) => [...(allocationsByJob.get(key) ?? [])];
export const liveCountOn = (nodeId) => allocationsOn(nodeId).filter(isLive).length;

/** Each allocated port once, as `[label, "host:port"]`. */
export function addressesOf({ Shared, Tasks }) {
  const ofNetwork = ({ IP: HostIP, ReservedPorts: fixed, DynamicPorts: dynamic }) =>
    [...(fixed ?? []), ...(dynamic ?? [])].map((port) => ({ ...port, HostIP }));
  const ports = [Shared, ...Object.values(Tasks)]
    .flatMap(({ Ports, Networks }) =>
      Ports?.length ? Ports : (Networks ?? []).flatMap(ofNetwork),
    )
    .map((one) => [hostPort(one.HostIP, one.Value), one.Label]);
  return [...new Map(ports)].map((pair) => pair.reverse());
}

export function toAllocation(raw) {
  const tasks = Object.values(raw.AllocatedResources?.Tasks ?? {});
  const checks = raw.DeploymentStatus?.Checks;
  return {
    id: raw.ID,
    name: raw.Name,
    group: raw.TaskGroup,
    slot: Number(/(\d+)\]$/.exec(raw.Name)?.[1] ?? 0),
    nodeId: raw.NodeID,
    nodeName: raw.NodeName,
    jobId: raw.JobID,
    jobKey: jobKey(raw),
    version: raw.JobVersion,
    status: raw.ClientDescription === TIMED_OUT ? "timed out" : raw.ClientStatus,
    isCanary: Boolean(raw.DeploymentStatus?.Canary),
    isHealthy: checks ? checks === "passing" : raw.DeploymentStatus?.Healthy,
    checks,
    createdAt: raw.CreateTime / 1e6,
    isWanted: raw.DesiredStatus === "run",
    isCutShort: raw.ClientDescription === CUT_SHORT,
    isOutgoing: raw.DesiredStatus === "run" && Boolean(raw.DesiredTransition?.StartFirst),
    createIndex: raw.CreateIndex,
    index: raw.ModifyIndex,
    cpu: raw.Allocated?.CPU ?? sum(tasks, cpuOf),
    memory: raw.Allocated?.MemoryMB ?? sum(tasks, memoryOf),
    disk: raw.Allocated?.DiskMB ?? raw.AllocatedResources?.Shared?.DiskMB ?? 0,
    // The list is read without resources and tasks, which are most of an allocation.
    addresses: raw.AllocatedResources && addressesOf(raw.AllocatedResources),
    failure: raw.TaskStates && failureOf(raw),
  };
}

export function keepAllocation(allocation) {
  dropAllocation(allocation.id);
  fleet.allocations.set(allocation.id, allocation);
  for (const [index, key] of indexesOf(allocation)) addTo(index, key, allocation);
  if (isFailure(allocation)) jobsWithFailures.add(allocation.jobKey);
  recount(allocation.jobKey);
  addUse(allocation, 1);
  fleet.workVersion++;
  // Garbage collection is no event, so the page forgets ended allocations by itself.
  if (!isLive(allocation)) endedIds.add(allocation.id);
  if (endedIds.size > ENDED_ALLOCATIONS_MAX) dropAllocation(endedIds.values().next().value);
}

function dropAllocation(id) {
  const allocation = fleet.allocations.get(id);
  if (!allocation) return;
  fleet.allocations.delete(id);
  endedIds.delete(id);
  for (const [index, key] of indexesOf(allocation)) removeFrom(index, key, allocation);
  recount(allocation.jobKey);
  addUse(allocation, -1);
}

const addTo = (index, key, one) => index.set(key, (index.get(key) ?? new Set()).add(one));

function removeFrom(index, key, one) {
  index.get(key)?.delete(one);
  if (!index.get(key)?.size) index.delete(key);
}

const indexesOf = (allocation) => [
  [allocationsByNode, allocation.nodeId],
  [allocationsByJob, allocation.jobKey],
];

function addUse(allocation, sign) {
  const node = fleet.nodes.get(allocation.nodeId);
  if (!node || !isLive(allocation)) return;
  node.used.cpu += sign * allocation.cpu;
  node.used.memory += sign * allocation.memory;
  node.used.disk += sign * allocation.disk;
}

// Jobs

/** "web@default", of a job or of any record that belongs to one. */
export const jobKey = (raw) => `${raw.JobID ?? raw.ID}@${raw.Namespace}`;
export const typeOf = (job) => join([job.spawns, job.type], " ");

export function keepJob(raw) {
  const key = jobKey(raw);
  // An entry of the list has flags where a whole job has blocks.
  const isParameterized = Boolean(raw.ParameterizedJob) && !raw.Dispatched;
  const job = {
    key,
    name: raw.ID,
    namespace: raw.Namespace,
    type: raw.Type,
    /** How it makes children, if it does. */
    spawns: (isParameterized && "parameterized") || (raw.Periodic && "periodic") || "",
    parentKey: raw.ParentID && `${raw.ParentID}@${raw.Namespace}`,
    status: raw.Status,
    aside: raw.StatusDescription,
    isStopped: raw.Stop,
    submittedAt: raw.SubmitTime / 1e6,
    // After a restore, only the summary has an index of this log.
    createIndex:
      raw.JobSummary?.CreateIndex ?? fleet.jobs.get(key)?.createIndex ?? raw.CreateIndex,
    index: raw.ModifyIndex,
    evaluatedIndex: fleet.jobs.get(key)?.evaluatedIndex,
  };
  removeFrom(childrenByJob, fleet.jobs.get(key)?.parentKey, key);
  fleet.jobs.set(key, job);
  recount(key);
  if (job.parentKey) addTo(childrenByJob, job.parentKey, key);
  if (raw.JobSummary) {
    const count = sum(Object.values(raw.JobSummary.Summary ?? {}), (group) => group.Queued);
    fleet.unplaced.set(key, { count, failures: null });
  }
}

export function dropJob(key) {
  removeFrom(childrenByJob, fleet.jobs.get(key)?.parentKey, key);
  const { jobs, deployments, unplaced } = fleet;
  for (const table of [jobs, deployments, unplaced, workByJob, jobsWithFailures]) {
    table.delete(key);
  }
}

export const childrenOf = (job) =>
  [...(childrenByJob.get(job.key) ?? [])].map((key) => fleet.jobs.get(key));

/** A child is shown by its parent. Without one, it is shown for as long as it runs. */
export const listedJobs = () =>
  [...fleet.jobs.values()].filter(
    (job) => !job.parentKey || (!fleet.jobs.has(job.parentKey) && job.status !== "dead"),
  );

export const newestFirst = (a, b) =>
  b.createIndex - a.createIndex || b.submittedAt - a.submittedAt;

/** Keep the latest deployment of each job. */
export function keepDeployment(raw) {
  const known = fleet.deployments.get(jobKey(raw));
  if (
    !known ||
    (known.CreateIndex - raw.CreateIndex ||
      known.JobVersion - raw.JobVersion ||
      known.CreateTime - raw.CreateTime) <= 0
  ) {
    fleet.deployments.set(jobKey(raw), raw);
    if (raw.Status !== "failed") return;
    if (known?.ID === raw.ID && isActive(known)) unjudgedIds.add(raw.ID);
    jobsWithFailures.add(jobKey(raw));
    recount(jobKey(raw));
  }
}

/** The job's deployment while there is something to tell: it is active, or its failure matters. */
export function deploymentOf(job) {
  const latest = fleet.deployments.get(job.key);
  const isTold = latest?.Status === "failed" ? stillMatters(latest.ID) : isActive(latest);
  return isTold ? latest : undefined;
}

/** Take from an evaluation how many allocations found no node, and why. */
export function keepEvaluation(raw) {
  const job = fleet.jobs.get(jobKey(raw));
  if (!job) return; // purged: nothing would drop the entry again
  job.evaluatedIndex = raw.ModifyIndex;
  const queued = Object.values(raw.QueuedAllocations ?? {});
  // An evaluation that has not run, such as a new blocked one, has an empty map too.
  const hasResult = raw.Status === "complete" || queued.length > 0;
  if (!hasResult || ["pending", "canceled"].includes(raw.Status)) return;
  const count = sum(queued, Number);
  const unfit = unfitCount(job, raw);
  fleet.unplaced.set(job.key, { count, unfit, failures: raw.FailedTGAllocs });
  fleet.workVersion++;
}

/** Take the failures from a listed evaluation, which a later one may have mended. */
export function keepFailures(raw) {
  const unplaced = fleet.unplaced.get(jobKey(raw));
  if (!unplaced) return;
  unplaced.failures = raw.FailedTGAllocs;
  unplaced.unfit = unfitCount(fleet.jobs.get(jobKey(raw)), raw);
}

export const isOfCurrentVersion = (job, evaluation) =>
  evaluation.ModifyTime / 1e6 >= job.submittedAt;

/** How many groups of a system job have failed and run nowhere: those queue nothing. */
function unfitCount(job, raw) {
  if (!job.type.startsWith("sys") || !isOfCurrentVersion(job, raw)) return 0;
  return Object.keys(raw.FailedTGAllocs ?? {}).filter(
    (group) => !allocationsOf(job.key).some((one) => one.group === group && one.isWanted),
  ).length;
}

/** How many allocations of a job and its children found no node. */
export function unplacedCount(job) {
  const { count, unfit } = fleet.unplaced.get(job.key) ?? {};
  const own = job.isStopped ? 0 : count || unfit || 0;
  return own + (job.spawns ? sum(childrenOf(job), unplacedCount) : 0);
}

/** The scheduler's metrics by group: of a job, or of its first child that waits. */
export function failuresOf(job) {
  const child = job.spawns && childrenOf(job).find(unplacedCount);
  return child ? failuresOf(child) : (fleet.unplaced.get(job.key)?.failures ?? {});
}

export const MISSING_DRIVERS = "missing drivers";
const DRIVER_FLAGS = { docker: "-docker", raw_exec: "-raw-exec" };

/** `driver_advice` in jobspec/drivers.py does the same for the commands. */
function driverAdvice(record, name) {
  const tasks = record?.TaskGroups?.find((group) => group.Name === name)?.Tasks;
  if (!tasks) return "";
  const drivers = [...new Set(tasks.map((task) => task.Driver))].sort();
  const offers = drivers.map((one) =>
    Object.hasOwn(DRIVER_FLAGS, one)
      ? `${one} only with ${DRIVER_FLAGS[one]}`
      : `no ${one} driver`,
  );
  return ` (the group needs ${drivers.join(", ")}; nodestate's agent has ${offers.join(", and ")})`;
}

/** Why the nodes did not take a group of the job `record`, the most telling reason first. */
export function whyUnplaced(metrics, record, group) {
  const commonestFirst = (counts) =>
    Object.entries(counts ?? {}).sort((a, b) => b[1] - a[1]);
  const reasons = [
    ...commonestFirst(metrics.DimensionExhausted).map(
      ([resource, count]) => `not enough ${resource} on ${plural(count, "node")}`,
    ),
    ...commonestFirst(metrics.ConstraintFiltered).map(
      ([constraint, count]) =>
        `${plural(count, "node")} ruled out: ${constraint}` +
        (constraint === MISSING_DRIVERS ? driverAdvice(record, group) : ""),
    ),
  ];
  return reasons.length ? reasons : [NO_NODE + whereNodesAreReady()];
}

/** A job that names no pool, or a wrong datacenter, finds none of the fleet's nodes. */
function whereNodesAreReady() {
  const all = [...fleet.nodes.values()];
  const ready = all.filter((node) => node.state === "ready" && !node.isExternal);
  const [largest] = [...Map.groupBy(ready, (node) => node.pool)].sort(
    (a, b) => b[1].length - a[1].length,
  );
  if (!largest)
    return all.some((node) => node.isExternal) ? "; external nodes take no work" : "";
  const [pool, nodes] = largest;
  const datacenters = some([...new Set(nodes.map((node) => node.datacenter))].sort());
  return `; node_pool "${pool}" has ${plural(nodes.length, "ready node")}, in ${datacenters}`;
}

/**
 * A job's allocations in counts; `failed` are those that it still misses. `troubled`
 * lists these and the ones that restart a task or are unhealthy, the newest first. A parent
 * has the work of its children, and the failures of its latest child. `outgoing` of the
 * running ones wait for a drain's copy, and for `doubled` of those the copy runs too.
 * `canaries` counts those of the live and the failed ones, and `runningCanaries` those that run.
 */
export function workOf(job) {
  if (job.spawns) {
    const children = childrenOf(job);
    const latest = children.reduce(
      (one, other) => (newestFirst(one, other) > 0 ? other : one),
      children[0],
    );
    const total = (name) => sum(children, (child) => workOf(child)[name]);
    const { failed = 0, troubled = [] } = latest && !job.isStopped ? workOf(latest) : {};
    const [running, starting, unknown] = ["running", "starting", "unknown"].map(total);
    return { running, starting, unknown, failed, complete: 0, troubled };
  }
  if (!workByJob.has(job.key)) workByJob.set(job.key, countWork(job));
  return workByJob.get(job.key);
}

function recount(key) {
  workByJob.delete(key);
  if (jobsWithFailures.has(key)) fleet.failuresVersion++;
}

const stillMatters = (id) => !failedIds || failedIds.has(id) || unjudgedIds.has(id);

export function keepFailedIds(ids, isLatest) {
  if (isLatest) unjudgedIds.clear();
  failedIds = ids && new Set(ids);
  for (const key of jobsWithFailures) workByJob.delete(key);
}

function countWork(job) {
  const work = { running: 0, starting: 0, unknown: 0, failed: 0, complete: 0 };
  const allocations = allocationsOf(job.key).filter(
    (one) => one.createIndex >= job.createIndex,
  );
  const failures = [];
  const unhealthy = [];
  for (const one of allocations) {
    if (!one.isWanted && !one.isCutShort) continue;
    if (one.status === "running") work.running++;
    else if (one.status === "complete") work.complete++;
    else if (one.status === "unknown") work.unknown++;
    else if (isLive(one)) work.starting++;
    if (job.isStopped) continue;
    // As `Health.NEVER_HEALTHY` on the server. Failing checks have their own box.
    const isNeverHealthy = one.isHealthy === false && !one.checks;
    if (isLive(one) && (one.failure || isNeverHealthy)) unhealthy.push(one);
    if (isFailure(one) && stillMatters(one.id)) failures.push(one);
  }
  const troubled = [...failures, ...unhealthy].sort(
    (a, b) => b.createIndex - a.createIndex || a.slot - b.slot || (a.id < b.id ? -1 : 1),
  );
  const runs = (one) => one.isWanted && one.status === "running" && !one.isCanary;
  // A copy has the same name; the allocations of a system job differ only by their nodes.
  const slotOf = ({ name, nodeId }) => (job.type.startsWith("sys") ? name + nodeId : name);
  const moving = new Set(allocations.filter((x) => x.isOutgoing && runs(x)).map(slotOf));
  const isCopy = (one) => moving.has(one.name) && !one.isOutgoing && runs(one);
  const doubled = allocations.filter(isCopy).length;
  const live = allocations.filter((one) => one.isWanted && isLive(one));
  const canaries = [...live, ...failures].filter((one) => one.isCanary);
  return {
    ...work,
    failed: failures.length,
    troubled,
    outgoing: moving.size,
    doubled,
    canaries: canaries.length,
    runningCanaries: canaries.filter((one) => one.status === "running").length,
  };
}
