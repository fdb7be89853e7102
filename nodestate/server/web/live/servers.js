// Samples the servers. Also probes the one that is asked: if it is frozen or cut off from its
// peers, its event stream stays open and silent.
//
// Who leads and who is away is taken from the diagnosis alone, so that no two parts of the
// page disagree. The metrics add the figures.
import { currentOrigin, probe, read, seekCurrentServer, sleep } from "./api.js";
import { redrawSoon } from "./redraw.js";
import { session } from "./session.js";

const PREFIX = "nodestate_replication_";
const SAMPLE_MS = 1000;
/** While all is well and nobody looks at the Servers view. */
const IDLE_SAMPLE_MS = 5000;
const ANSWER_MS_MAX = 5000;
const SAMPLES_MAX = 300;
const PROBE_MS = 1000;
/** After so many probes in a row that the server fails, look for another server. */
const FAILED_PROBES_MAX = 2;
/** What no server has confirmed for this long is not shown as live. */
const OVERDUE_MS = 3500;
const OVERDUE_CHECK_MS = 250;
/** A failover that takes less than this is not worth a warning. */
const LOST_NOTICE_MS = 2000;

/** Oldest first. `servers` is empty if the asked server did not answer. */
export const samples = [];
let hasLeader = true;
/** The latest time at which a probed server is known to have been current. */
let probedAt = Date.now();
/** A hidden tab does not probe, so its server gets time to answer when the tab returns. */
let shownAt = Date.now();

/** Behind a proxy, the probes and the stream may reach different servers: both must confirm. */
export const confirmedAt = () => Math.min(probedAt, session.heardAt);
export const isLeaderless = () => !hasLeader;
export const isCutOff = () =>
  session.lostAt > 0 && Date.now() - session.lostAt > LOST_NOTICE_MS;
export const isOverdue = () =>
  session.phase === "live" && Date.now() - Math.max(confirmedAt(), shownAt) > OVERDUE_MS;
/** Whether the cluster may have changed without the page hearing of it. */
export const mayBeOld = () => isLeaderless() || isCutOff() || isOverdue();
/** What `nodestate doctor` shows: the rules are the server's. */
export let diagnosis = { Findings: [] };
export const alarms = () =>
  diagnosis.Findings.filter((one) => ["critical", "warning"].includes(one.Severity));
export const signOf = ({ Severity }) =>
  ({ critical: "down", warning: "closed" })[Severity] ?? "ready";
export const pause = () => alarms().find((one) => one.Check === "scheduler-paused");

addEventListener("signout", () => {
  samples.length = 0;
  diagnosis = { Findings: [] };
});

export async function startProbing() {
  document.addEventListener("visibilitychange", () => (shownAt = Date.now()));
  let wasOld = false;
  setInterval(() => {
    if (wasOld !== mayBeOld()) redrawSoon();
    wasOld = mayBeOld();
  }, OVERDUE_CHECK_MS);
  for (let failures = 0; ; await sleep(PROBE_MS)) {
    if (document.hidden) continue;
    const origin = currentOrigin();
    const askedAt = Date.now();
    const answer = await probe(origin).catch(() => null);
    if (origin !== currentOrigin()) continue;
    if (answer) hasLeader = answer.hasLeader;
    if (answer?.hasLeader && !session.lostAt) {
      probedAt = Math.max(probedAt, askedAt - answer.ageMs);
    }
    failures = answer?.isCurrent ? 0 : failures + 1;
    if (failures >= FAILED_PROBES_MAX) seekCurrentServer();
  }
}

export async function startSampling(isWatched) {
  for (; ; await sleep(SAMPLE_MS)) {
    const last = samples.at(-1);
    const isIdle = last?.leader && !isWatched() && !session.lostAt && !mayBeOld();
    if (document.hidden || (isIdle && Date.now() - last.at < IDLE_SAMPLE_MS)) continue;
    const servers = await readServers().catch(() => []);
    samples.push(toSample(servers));
    if (samples.length > SAMPLES_MAX) samples.shift();
    redrawSoon();
  }
}

async function readServers() {
  const options = { signal: AbortSignal.timeout(ANSWER_MS_MAX) };
  const { number } = session;
  const [members, found] = await Promise.all([
    read("/v1/metrics/servers", { prefix: PREFIX }, options),
    // Without the usual signal: a move to another server must not pass for silence.
    read("/v1/status/doctor", {}, {}),
  ]);
  if (session.number !== number) return []; // asked with the token before
  diagnosis = found;
  return members.map(toServer);
}

function roleOf(name, faults) {
  if (faults.some((one) => one.TakesOut)) return "silent";
  // Without a leader, the asked server cannot tell a dead peer from its own isolation.
  if (!diagnosis.Leader) return "unknown";
  if (name === diagnosis.Leader) return "leads";
  return isAway(name) ? "silent" : "follows";
}

const isAway = (name) =>
  diagnosis.Findings.some((one) => one.Check === "server-away" && one.Server === name);

function toServer({ Name: name, Voter: isVoter, Metrics: metrics }) {
  const faults = (diagnosis.Faults ?? []).filter((one) => one.Server === name);
  const find = (kind, suffix) =>
    metrics?.[kind].find((one) => one.Name === `${PREFIX}${suffix}`);
  const gauge = (name) => find("Gauges", name)?.Value ?? 0;
  const syncs = find("Samples", "journal_sync_seconds");
  return {
    name,
    isVoter,
    faults,
    role: roleOf(name, faults),
    hasFigures: Boolean(metrics),
    // The metrics may be from just before the election.
    leaderTerm: gauge("is_leader") ? gauge("term") : null,
    commitIndex: gauge("commit_index"),
    appliedIndex: gauge("applied_index"),
    agreedIndex: gauge("agreed_index"),
    isInDispute: gauge("in_dispute") === 1,
    syncMs: syncs?.Count ? syncs.Mean * 1000 : null,
  };
}

function toSample(servers) {
  const at = Date.now();
  const leader = servers.find((one) => one.role === "leads");
  const commitIndex = Math.max(0, ...servers.map((one) => one.commitIndex));
  const before = samples.findLast((sample) => sample.leader);
  const writes = before
    ? Math.max(0, commitIndex - before.commitIndex) / ((at - before.at) / 1000)
    : 0;
  return { at, servers, leader: leader?.name, commitIndex, writes };
}

/** What a server was in a sample: "leads", "follows", "silent", or "unknown". */
export const roleIn = (sample, name) =>
  sample.servers.find((one) => one.name === name)?.role ?? "unknown";
