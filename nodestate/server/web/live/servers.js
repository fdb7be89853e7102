// Samples the servers. Also probes the one that is asked: if it is frozen or cut off from its
// peers, its event stream stays open and silent.
//
// A server's role is what that server says of itself: to the page, or else to the server that
// makes the diagnosis. A sample never waits for the diagnosis, which waits for frozen peers.
import {
  askBriefly,
  currentOrigin,
  hasSentSince,
  origins,
  probe,
  readUntil,
  seekCurrentServer,
  sleep,
} from "./api.js";
import { redrawSoon } from "./redraw.js";
import { session } from "./session.js";

const PREFIX = "nodestate_replication_";
const SAMPLE_MS = 1000;
/** While all is well and nobody looks at the Servers view. */
const IDLE_SAMPLE_MS = 5000;
/** Answers that take longer count in the next sample. */
const SAMPLE_WAIT_MS = 400;
/** Longer than from one sample to the next. */
const STATUS_KEPT_MS = 2500;
/** While a link is cut, a proxy may for this long ask only servers that do not hear each other. */
const ROLE_KEPT_MS = 10_000;
const DIAGNOSIS_MS_MAX = 5000;
const SAMPLES_MAX = 300;
const PROBE_MS = 1000;
/** After so many probes in a row that the server fails, look for another server. */
const FAILED_PROBES_MAX = 2;
/** What no server has confirmed for this long is not shown as live. */
const OVERDUE_MS = 3500;
const OVERDUE_CHECK_MS = 250;
/** A failover that takes less than this is not worth a warning. */
const LOST_NOTICE_MS = 2000;
const ROLES = {
  leader: "leads",
  follower: "follows",
  "no leader": "leaderless",
  removed: "leaderless",
};

/** Oldest first. `servers` is empty if no server has answered. */
export const samples = [];
/** By name, what each server has last said of itself, and when that came. */
const statuses = new Map();
/** By name, the last role that was reported of each server, directly or in the diagnosis. */
const lastRoles = new Map();
/** The members with their metrics, which are read together with the diagnosis. */
let members = [];
let membersAt = 0;
/** Whether the last attempt to read the diagnosis has worked. */
let isDiagnosed = false;
let hasLeader = true;
/** The latest time at which a probed server is known to have been current. */
let probedAt = Date.now();
/** A hidden tab does not probe, so its server gets time to answer when the tab returns. */
let shownAt = Date.now();

/** For each shown record that may lack a change, `{index, at}`: up to which entry, and since when. */
export const lags = new Map();
/** Behind a proxy, the probes, the stream and the reads may reach different servers. */
export const confirmedAt = () =>
  Math.min(probedAt, session.heardAt, ...[...lags.values()].map((one) => one.at));
export const isLeaderless = () => !hasLeader;
export const isCutOff = () =>
  session.lostAt > 0 && Date.now() - session.lostAt > LOST_NOTICE_MS;
const isOld = (at) =>
  session.phase === "live" && Date.now() - Math.max(at, shownAt) > OVERDUE_MS;
export const isStreamOverdue = () => !document.hidden && isOld(session.heardAt);
export const isOverdue = () => isOld(confirmedAt());
/** Whether the cluster may have changed without the page hearing of it. */
export const mayBeOld = () => isLeaderless() || isCutOff() || isOverdue();
/** What `nodestate doctor` shows: the rules are the server's. */
export let diagnosis = { Findings: [] };
export const alarms = (found = diagnosis) =>
  (found?.Findings ?? []).filter((one) => ["critical", "warning"].includes(one.Severity));
export const signOf = ({ Severity }) =>
  ({ critical: "down", warning: "closed" })[Severity] ?? "ready";
export const pause = () => alarms().find((one) => one.Check === "scheduler-paused");

addEventListener("signout", () => {
  samples.length = 0;
  members = [];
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
    // On a slow link, a probe waits behind large answers. A move would begin those anew.
    if (!answer && hasSentSince(askedAt)) continue;
    failures = answer?.isCurrent ? 0 : failures + 1;
    if (failures >= FAILED_PROBES_MAX) seekCurrentServer();
  }
}

export async function startSampling(isWatched) {
  let diagnosing = null;
  for (; ; await sleep(SAMPLE_MS)) {
    const last = samples.at(-1);
    const isIdle = last?.leader && !isWatched() && !session.lostAt && !mayBeOld();
    if (document.hidden || (isIdle && Date.now() - last.at < IDLE_SAMPLE_MS)) continue;
    diagnosing ??= readDiagnosis().finally(() => (diagnosing = null));
    const asking = (isWatched() ? origins : [currentOrigin()]).map(readStatus);
    await Promise.race([
      Promise.allSettled([diagnosing, ...asking]),
      sleep(SAMPLE_WAIT_MS),
    ]);
    samples.push(takeSample());
    if (samples.length > SAMPLES_MAX) samples.shift();
    redrawSoon();
  }
}

async function readStatus(origin) {
  const status = await (await askBriefly(origin, "/v1/status/server")).json();
  statuses.set(status.Name, { ...status, at: Date.now() });
}

async function readDiagnosis() {
  const { number } = session;
  const origin = currentOrigin();
  // Not `AbortSignal.timeout`, on which the page would leave a server whose link is only busy.
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(), DIAGNOSIS_MS_MAX);
  try {
    const answers = await Promise.all([
      readUntil(late.signal, "/v1/metrics/servers", { prefix: PREFIX }, {}),
      readUntil(late.signal, "/v1/status/doctor", {}, {}),
    ]);
    if (session.number !== number) return; // asked with the token before
    [members, diagnosis] = answers;
    [membersAt, isDiagnosed] = [Date.now(), true];
  } catch {
    // A move to another server must not pass for silence.
    if (origin === currentOrigin()) isDiagnosed = false;
  } finally {
    clearTimeout(timer);
  }
}

const faultsText = (faults = []) => faults.map((one) => [one.Server, one.State]).join();

function takeSample() {
  const at = Date.now();
  const heard = [...statuses.values()]
    .filter((one) => at - one.at < STATUS_KEPT_MS)
    .sort((a, b) => b.at - a.at);
  // What the page was told itself comes first, and of that the newest.
  const diagnosed = (isDiagnosed && diagnosis.Servers) || [];
  const reports = [...heard, ...diagnosed].filter((one) => one.Role);
  const { Faults: faults = [] } = heard[0] ?? (isDiagnosed ? diagnosis : {});
  for (const { Name, Role } of reports.toReversed())
    lastRoles.set(Name, { Name, Role, at });
  // Silence over a cut link says nothing about a server.
  if (faults.some((one) => !one.TakesOut && one.Links.some((link) => link.Cut))) {
    reports.push(...lastRoles.values().filter((one) => at - one.at < ROLE_KEPT_MS));
  }
  const isOut = (name) => faults.some((one) => one.Server === name && one.TakesOut);
  const saidBy = (name) => ROLES[reports.find((one) => one.Name === name)?.Role];
  const leader = reports
    .map((one) => one.Name)
    .find((name) => saidBy(name) === "leads" && !isOut(name));

  function roleOf(name) {
    if (isOut(name)) return "silent";
    const said = saidBy(name);
    // Two servers say that they lead only if one of them has said so before an election.
    if (said === "leads" && name !== leader) return "unknown";
    // Without a leader, the asked server cannot tell a dead peer from its own isolation.
    return said ?? (leader && isDiagnosed && isAway(name) ? "silent" : "unknown");
  }

  const servers = (heard.length || isDiagnosed ? members : []).map((member) => ({
    ...toServer(member),
    role: roleOf(member.Name),
    faults: faults.filter((one) => one.Server === member.Name),
  }));
  const isAgreed =
    isDiagnosed &&
    (diagnosis.Leader || undefined) === leader &&
    faultsText(diagnosis.Faults) === faultsText(faults);
  return {
    at,
    servers,
    leader,
    faults,
    recentFaults: heard[0]?.RecentFaults ?? samples.at(-1)?.recentFaults ?? [],
    /** The diagnosis, unless an election or a fault has overtaken it. */
    diagnosis: isAgreed ? diagnosis : null,
    ...countWrites(servers),
  };
}

const isAway = (name) =>
  diagnosis.Leader &&
  diagnosis.Findings.some((one) => one.Check === "server-away" && one.Server === name);

function toServer({ Name: name, Voter: isVoter, Metrics: metrics }) {
  const find = (kind, suffix) =>
    metrics?.[kind].find((one) => one.Name === `${PREFIX}${suffix}`);
  const gauge = (name) => find("Gauges", name)?.Value ?? 0;
  const syncs = find("Samples", "journal_sync_seconds");
  return {
    name,
    isVoter,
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

function countWrites(servers) {
  const commitIndex = Math.max(0, ...servers.map((one) => one.commitIndex));
  const before = samples.findLast(
    (sample) => sample.leader && sample.commitIndex && sample.countedAt < membersAt,
  );
  const writes = before
    ? Math.max(0, commitIndex - before.commitIndex) /
      ((membersAt - before.countedAt) / 1000)
    : 0;
  return { commitIndex, countedAt: membersAt, writes };
}

/** What a server was in a sample: "leads", "follows", "leaderless", "silent", or "unknown". */
export const roleIn = (sample, name) =>
  sample.servers.find((one) => one.name === name)?.role ?? "unknown";
