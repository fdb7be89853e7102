// Samples the servers' metrics. This also notices a server that is frozen or cut off from
// its peers, whose event stream would stay open and silent.
import { failOver, read, sleep } from "./api.js";
import { redrawSoon } from "./redraw.js";
import { session } from "./session.js";

const PREFIX = "nodestate_replication_";
const SAMPLE_MS = 1000;
/** While all is well and nobody looks at the Servers view. */
const IDLE_SAMPLE_MS = 5000;
const ANSWER_MS_MAX = 5000;
const SAMPLES_MAX = 300;
/** After so many samples without a leader, warn; then try whether another server has one. */
const LEADERLESS_WARNING = 3;
const LEADERLESS_FAILOVER = 5;

/** Oldest first. `servers` is empty if no server answered. */
export const samples = [];
let leaderlessCount = 0;
let diagnosing = null;

export const isLeaderless = () => leaderlessCount >= LEADERLESS_WARNING;
/** What `nodestate doctor` shows: the rules are the server's. */
export let diagnosis = { Findings: [] };
export const alarms = () =>
  diagnosis.Findings.filter((one) => ["critical", "warning"].includes(one.Severity));
export const pause = () => alarms().find((one) => one.Check === "scheduler-paused");

export async function startSampling(isWatched) {
  for (; ; await sleep(SAMPLE_MS)) {
    const last = samples.at(-1);
    const isIdle = last?.leader && !isWatched() && !session.lostAt;
    if (document.hidden || (isIdle && Date.now() - last.at < IDLE_SAMPLE_MS)) continue;
    diagnosing ??= diagnose();
    const servers = await readServers().catch(() => []);
    samples.push(toSample(servers));
    if (samples.length > SAMPLES_MAX) samples.shift();
    redrawSoon();
  }
}

async function diagnose() {
  diagnosis = await read("/v1/status/doctor").catch(() => diagnosis);
  diagnosing = null;
  redrawSoon();
}

async function readServers() {
  const options = { signal: AbortSignal.timeout(ANSWER_MS_MAX) };
  const servers = (await read("/v1/metrics/servers", { prefix: PREFIX }, options)).map(
    toServer,
  );
  // During an upgrade the leader may run a release that does not share its metrics.
  const hasLeader =
    servers.some((one) => one.leads) ||
    (await read("/v1/status/leader", {}, options).catch(() => ""));
  leaderlessCount = hasLeader ? 0 : leaderlessCount + 1;
  if (isLeaderless() && leaderlessCount % LEADERLESS_FAILOVER === 0) failOver();
  return servers;
}

function toServer({ Name: name, Voter: isVoter, Metrics: metrics, Fault: fault }) {
  const find = (kind, suffix) =>
    metrics?.[kind].find((one) => one.Name === `${PREFIX}${suffix}`);
  const gauge = (name) => find("Gauges", name)?.Value ?? 0;
  const syncs = find("Samples", "journal_sync_seconds");
  return {
    name,
    isVoter,
    fault,
    answers: Boolean(metrics),
    leads: gauge("is_leader") === 1,
    term: gauge("term"),
    commitIndex: gauge("commit_index"),
    appliedIndex: gauge("applied_index"),
    agreedIndex: gauge("agreed_index"),
    isInDispute: gauge("in_dispute") === 1,
    syncMs: syncs?.Count ? syncs.Mean * 1000 : null,
  };
}

function toSample(servers) {
  const at = Date.now();
  const [leader] = servers.filter((one) => one.leads).sort((a, b) => b.term - a.term);
  const commitIndex = Math.max(0, ...servers.map((one) => one.commitIndex));
  const before = samples.findLast((sample) => sample.commitIndex);
  const writes = before
    ? Math.max(0, commitIndex - before.commitIndex) / ((at - before.at) / 1000)
    : 0;
  return { at, servers, leader: leader?.name, commitIndex, writes };
}

/** What a server was in a sample: "leads", "follows", "silent", or "unknown". */
export function roleIn(sample, name) {
  const server = sample.servers.find((one) => one.name === name);
  if (!server) return "unknown";
  if (!server.answers || server.fault) return "silent";
  return sample.leader === name ? "leads" : "follows";
}
