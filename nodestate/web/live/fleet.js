// The page's copy of the cluster's state. Records are cut down to what is drawn.
import { plural, sum } from "../format.js";

const ENDED_ALLOCATIONS_MAX = 5000;

export const fleet = {
  nodes: new Map(),
  allocations: new Map(),
  // These three are by job key.
  jobs: new Map(),
  deployments: new Map(),
  unplaced: new Map(),
  /** Rises when a node joins, leaves or changes its place: the map is laid out again. */
  layoutVersion: 0,
  /** Rises with every change of an allocation or an evaluation. */
  workVersion: 0,
};
const allocationsByNode = new Map();
const allocationsByJob = new Map();
const endedIds = new Set();

export function clearFleet() {
  const { nodes, allocations, jobs, deployments, unplaced } = fleet;
  for (const table of [nodes, allocations, jobs, deployments, unplaced]) table.clear();
  for (const index of [allocationsByNode, allocationsByJob, endedIds]) index.clear();
  fleet.layoutVersion++;
}

// Nodes

export const GROUPINGS = ["datacenter", "pool", "class", "rack"];
export const NODE_FIELDS =
  "Name,Datacenter,NodePool,NodeClass,Meta.rack,Status,StatusUpdatedAt," +
  "SchedulingEligibility,Drain,Capacity,ModifyIndex";

/** Status, drain and eligibility in one word. */
export function stateOf(raw) {
  if (raw.Status === "down" || raw.Status === "disconnected") return "down";
  if (raw.Drain) return "draining";
  if (raw.SchedulingEligibility === "ineligible") return "closed";
  return raw.Status === "ready" ? "ready" : "starting";
}

const cpuOf = (resources) => resources?.Cpu?.CpuShares ?? 0;
const memoryOf = (resources) => resources?.Memory?.MemoryMB ?? 0;

/** A purged node may join again before its allocations have been marked lost. */
function newNode(id) {
  const live = allocationsOn(id).filter(isLive);
  const total = (resource) => sum(live, (allocation) => allocation[resource]);
  return { id, used: { cpu: total("cpu"), memory: total("memory") } };
}

/** Take a node from the list or an event. It stays the same object: the map holds it. */
export function keepNode(raw) {
  const node = fleet.nodes.get(raw.ID) ?? newNode(raw.ID);
  const place = {
    name: raw.Name,
    datacenter: raw.Datacenter,
    pool: raw.NodePool || "default",
    class: raw.NodeClass || "no class",
    rack: raw.Meta?.rack || "no rack",
  };
  if (Object.keys(place).some((key) => node[key] !== place[key])) fleet.layoutVersion++;
  const available = (amountOf) =>
    amountOf(raw.NodeResources) - amountOf(raw.ReservedResources);
  Object.assign(node, place, {
    state: stateOf(raw),
    status: raw.Status,
    statusAt: raw.StatusUpdatedAt * 1000,
    index: raw.ModifyIndex,
    capacity: {
      cpu: raw.Capacity?.CPU ?? available(cpuOf),
      memory: raw.Capacity?.MemoryMB ?? available(memoryOf),
    },
  });
  fleet.nodes.set(node.id, node);
}

export function dropNode(id) {
  fleet.nodes.delete(id);
  fleet.layoutVersion++;
}

/** How much of a node's "cpu" or "memory" is allocated, from 0 to 1. */
export function shareUsed(node, resource) {
  return Math.max(0, Math.min(1, node.used[resource] / (node.capacity[resource] || 1)));
}

/** Whether a node is found by a search for this lower-case text. */
export function nodeMatches(node, text) {
  return (
    !text ||
    node.name.toLowerCase().includes(text) ||
    (text.length >= 4 && node.id.startsWith(text)) ||
    GROUPINGS.some((key) => node[key].toLowerCase() === text)
  );
}

// Allocations

export const ALLOCATION_FIELDS =
  "Name,Namespace,NodeID,JobID,ClientStatus,DesiredStatus,CreateIndex,ModifyIndex,Allocated";

export const isLive = ({ status }) => !["complete", "failed", "lost"].includes(status);
export const hasFailed = ({ status }) => status === "failed" || status === "lost";
export const allocationsOn = (nodeId) => [...(allocationsByNode.get(nodeId) ?? [])];
export const allocationsOf = (key) => [...(allocationsByJob.get(key) ?? [])];

export function toAllocation(raw) {
  const tasks = Object.values(raw.AllocatedResources?.Tasks ?? {});
  return {
    id: raw.ID,
    name: raw.Name,
    nodeId: raw.NodeID,
    jobId: raw.JobID,
    jobKey: jobKey(raw),
    status: raw.ClientStatus,
    isWanted: raw.DesiredStatus === "run",
    createIndex: raw.CreateIndex,
    index: raw.ModifyIndex,
    cpu: raw.Allocated?.CPU ?? sum(tasks, cpuOf),
    memory: raw.Allocated?.MemoryMB ?? sum(tasks, memoryOf),
  };
}

export function keepAllocation(allocation) {
  dropAllocation(allocation.id);
  fleet.allocations.set(allocation.id, allocation);
  for (const [index, key] of indexesOf(allocation)) {
    index.set(key, (index.get(key) ?? new Set()).add(allocation));
  }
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
  for (const [index, key] of indexesOf(allocation)) {
    index.get(key).delete(allocation);
    if (!index.get(key).size) index.delete(key);
  }
  addUse(allocation, -1);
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
}

// Jobs

/** "web@default", of a job or of any record that belongs to one. */
export const jobKey = (raw) => `${raw.JobID ?? raw.ID}@${raw.Namespace}`;

export function keepJob(raw) {
  const key = jobKey(raw);
  fleet.jobs.set(key, {
    key,
    name: raw.ID,
    namespace: raw.Namespace,
    type: raw.Type,
    isStopped: raw.Stop,
    index: raw.ModifyIndex,
  });
  if (raw.JobSummary) {
    const count = sum(Object.values(raw.JobSummary.Summary ?? {}), (group) => group.Queued);
    fleet.unplaced.set(key, { count, reason: "" });
  }
}

export function dropJob(key) {
  for (const table of [fleet.jobs, fleet.deployments, fleet.unplaced]) table.delete(key);
}

/** Keep the latest deployment of each job. */
export function keepDeployment(raw) {
  const known = fleet.deployments.get(jobKey(raw));
  if (!known || known.CreateIndex <= raw.CreateIndex) {
    fleet.deployments.set(jobKey(raw), raw);
  }
}

/** Take from an evaluation how many allocations found no node, and why. */
export function keepEvaluation(raw) {
  if (!fleet.jobs.has(jobKey(raw))) return; // purged: nothing would drop the entry again
  if (!raw.QueuedAllocations || ["pending", "canceled"].includes(raw.Status)) return;
  const count = sum(Object.values(raw.QueuedAllocations), Number);
  fleet.unplaced.set(jobKey(raw), { count, reason: whyUnplaced(raw) });
  fleet.workVersion++;
}

export const unplacedCount = (job) =>
  job.isStopped ? 0 : (fleet.unplaced.get(job.key)?.count ?? 0);
export const unplacedReason = (job) =>
  fleet.unplaced.get(job.key).reason || "waiting for the scheduler";

/** How many of a job's allocations have failed and have no replacement. */
export function failedCount(job) {
  const isFailure = ({ status, isWanted }) => isWanted && status === "failed";
  const allocations = allocationsOf(job.key);
  if (job.isStopped || !allocations.some(isFailure)) return 0;
  // A replacement has the same name; those of system jobs differ only by their nodes.
  const slotOf = ({ name, nodeId }) => (job.type.startsWith("sys") ? name + nodeId : name);
  allocations.sort((a, b) => a.createIndex - b.createIndex);
  const latest = new Map(allocations.map((allocation) => [slotOf(allocation), allocation]));
  return [...latest.values()].filter(isFailure).length;
}

export function whyUnplaced(evaluation) {
  const [metrics] = Object.values(evaluation.FailedTGAllocs ?? {});
  if (!metrics) return "";
  const commonest = (counts) =>
    Object.entries(counts ?? {}).sort((a, b) => b[1] - a[1])[0] ?? [];
  const [resource, exhausted] = commonest(metrics.DimensionExhausted);
  if (resource) return `not enough ${resource} on ${plural(exhausted, "node")}`;
  const [constraint, filtered] = commonest(metrics.ConstraintFiltered);
  if (constraint) return `${plural(filtered, "node")} ruled out: ${constraint}`;
  return "no node is ready in its datacenters and pool";
}
