// What stands beside a view while no record is open: what needs care, and what happens.
import { byName, join, number, plural, some, when } from "../format.js";
import { html, useEffect, useState } from "../html.js";
import { awaitsPromotion } from "../live/deployments.js";
import {
  deploymentOf,
  fleet,
  GROUPINGS,
  isAiling,
  keepFailedIds,
  listedJobs,
  liveCountOn,
  outageInEvents,
  unplacedCount,
  workOf,
} from "../live/fleet.js";
import { timeParameter } from "../live/past.js";
import { redrawSoon } from "../live/redraw.js";
import { holdsOn, rollsIn } from "../live/rolls.js";
import { causeOf } from "../live/sentences.js";
import { alarms, signOf } from "../live/servers.js";
import { may } from "../live/session.js";
import { address, fleetLink, jobLink, link, nodeLink, route } from "../route.js";
import { ruleLink, Rules } from "./health.js";
import {
  lineLink,
  LineText,
  NoLines,
  Restores,
  TOLD_KINDS,
  useHistory,
} from "./history.js";
import { HoldSummary } from "./holds.js";
import { Paged, Sign, UnplacedReason, useRecord } from "./parts.js";
import { firstSorted } from "./table.js";

const FEED_LINES = 25;
const NAMES_MAX = 5;
/** With more nodes down, their events are not read for the time when the first went down. */
const DATED_NODES_MAX = 200;
const DOWN_EVENTS = {
  filter: 'Status == "down" or Status == "disconnected"',
  fields: "Events",
  per_page: DATED_NODES_MAX,
};

/** With `at` it is beside the past, of which it tells what came before. */
export function Overview({ at }) {
  const history = useHistory(
    { kind: TOLD_KINDS, until: timeParameter(at) },
    { lineCount: FEED_LINES, hidesRoutine: true, ...(at && { version: 0 }) },
  );
  return html`
    <aside class="side" aria-label="Overview">
      ${!at && html`<${Care} />`}
      ${!at && route.section === "clients" && html`<${HoldSummary} /><${Rules} />`}
      <section>
        <h2>
          ${at ? "What led up to it" : "As it happens"}
          <a href=${address(["history"], { until: at })}>All changes</a>
        </h2>
        <${Restores} ...${history} />
        ${history.lines?.slice(0, FEED_LINES).map(feedRow)}
        <${NoLines} ...${history} empty="Nothing but routine lately." />
      </section>
    </aside>
  `;
}

/** Returns the services with failing instances by their job's key: one request for all jobs. */
export function useFailingServices(namespace) {
  const path = may.readJobs() && "/v1/services/failing";
  const { record = [] } = useRecord(path, { namespace }, fleet.servicesVersion);
  return Map.groupBy(record, (one) => `${one.JobID}@${one.Namespace}`);
}

/**
 * For every view that shows what `workOf` or `deploymentOf` says of failures. Returns false
 * while the servers' first answer is awaited.
 */
export function useCurrentFailures() {
  const [isKept, setKept] = useState(false);
  const path = may.readJobs() && fleet.failuresVersion > 0 && "/v1/jobs/failures";
  const query = { namespace: "*", deployments: true };
  const { record, error, isLatest } = useRecord(path, query, fleet.failuresVersion);
  useEffect(() => {
    // A server of the previous release lacks the route. Every failure counts there.
    if (!record && error?.status !== 404) return;
    keepFailedIds(record, isLatest);
    setKept(true);
    redrawSoon();
  }, [record, error]);
  return !path || isKept || Boolean(error);
}

export const failingText = (services) =>
  some(
    services.map((one) => `${plural(one.Count, "failing instance")} of ${one.ServiceName}`),
  );

/** When the first of these nodes went down; 0 unless that is known of all of them. */
function useDownSince(nodes = []) {
  const path = nodes.length > 0 && nodes.length <= DATED_NODES_MAX && "/v1/nodes";
  const { record } = useRecord(path, DOWN_EVENTS, fleet.statusVersion);
  if (!record) return 0;
  const outages = new Map(record.map((raw) => [raw.ID, outageInEvents(raw)]));
  return Math.min(...nodes.map(({ id }) => outages.get(id)?.from ?? 0));
}

function Care() {
  useCurrentFailures();
  const failing = useFailingServices("*");
  const nodes = Object.groupBy(fleet.nodes.values(), (node) => node.state);
  const downSince = useDownSince(nodes.down);
  const concerns = [
    // Unhealthy nodes have an item of their own.
    ...alarms()
      .filter((one) => one.Check !== "unhealthy-nodes")
      .map(findingConcern),
    nodes.down && downConcern(nodes.down, downSince),
    ailingConcern([...fleet.nodes.values()].filter(isAiling)),
    ...rollsIn(holdsOn(fleet.nodes.values())).map(rollConcern),
    ...listedJobs().map((job) => jobConcern(job, failing.get(job.key))),
    ...(nodes.draining ?? []).map(drainConcern),
  ].filter(Boolean);
  const calm = join(
    [may.readNodes() && "No node is down.", may.readJobs() && "All work has a place."],
    " ",
  );
  return html`
    <section>
      <h2>${concerns.length ? "Needs care" : "Nothing needs care"}</h2>
      <${Paged} items=${concerns} step=${6} row=${concernRow} />
      ${!concerns.length && html`<p class="dim">${calm}</p>`}
    </section>
  `;
}

function findingConcern(finding) {
  const [, rule] = /^The node rule (\S+)/.exec(finding.Title) ?? [];
  const href = rule ? ruleLink(rule) : link("servers");
  return { sign: signOf(finding), title: finding.Title, href };
}

/** Somebody already looks after a closed node, so it must not crowd out a failure. */
function openFirst(one, other) {
  if (one.isOpen === other.isOpen) return byName(one, other);
  return one.isOpen ? -1 : 1;
}

/** "db1, db2", or the first names "and 7 more". */
function namesOf(nodes) {
  const names = firstSorted(nodes, NAMES_MAX, openFirst).map((node) => node.name);
  const left = nodes.length - names.length;
  return join([join(names), left && `${number(left)} more`], " and ");
}

function downConcern(nodes, earliest) {
  const [first] = nodes;
  const waited = nodes.some((node) => node.waitedUntil) && "work is waited for";
  const since = earliest > 0 && `since ${when(earliest)}`;
  if (nodes.length === 1) {
    return {
      sign: "down",
      title: `${first.name} is down`,
      note: join([since, waited]),
      href: nodeLink(first.id),
    };
  }
  // A place that all of them share, and not the whole fleet, hints at the cause.
  const isShared = (key, among) => among.every((node) => node[key] === first[key]);
  const keys = GROUPINGS.filter((key) => first[key] !== `no ${key}`);
  const place = keys.findLast(
    (key) => isShared(key, nodes) && !isShared(key, [...fleet.nodes.values()]),
  );
  return {
    sign: "down",
    title: `${number(nodes.length)} nodes are down`,
    names: namesOf(nodes),
    note: join([
      place && `all in ${place} ${first[place]}`,
      since && `the first ${since}`,
      waited,
    ]),
    href: fleetLink({ state: "down" }),
  };
}

function ailingConcern(nodes) {
  const [first, second] = nodes;
  return (
    first && {
      sign: "unhealthy",
      title: second
        ? `${number(nodes.length)} nodes are unhealthy`
        : `${first.name} is unhealthy`,
      names: second && namesOf(nodes),
      note: some(new Set(nodes.flatMap((node) => node.ailments))),
      href: second ? fleetLink({ state: "unhealthy" }) : nodeLink(first.id),
    }
  );
}

const rollConcern = ({ hasStopped, owner, reason, held }) =>
  hasStopped && {
    sign: "closed",
    title: `A roll has stopped: ${reason || owner}`,
    note: `it keeps ${some(held.map(({ node }) => node.name))} ineligible`,
    href: address(["clients"], { as: "holds" }),
  };

function jobConcern(job, failing) {
  const concern = (sign, what, note) => ({
    sign,
    title: `${job.name}: ${what}`,
    note,
    href: jobLink(job.key),
  });
  if (job.aside) return concern("down", job.aside);
  const unplaced = unplacedCount(job);
  if (unplaced) {
    const reason = html`<${UnplacedReason} job=${job} />`;
    return concern("down", `${number(unplaced)} without a place`, reason);
  }
  const { failed, troubled } = workOf(job);
  const cause =
    troubled[0]?.status === "timed out" ? "timed out" : troubled[0]?.failure?.text;
  const restarting = troubled.filter((one) => one.status === "pending");
  if (restarting.length && !failed) {
    return concern("down", `${number(restarting.length)} restarting`, cause);
  }
  if (failed && job.spawns) return concern("down", "its latest child failed");
  if (failed)
    return concern("down", `${number(failed)} failed`, cause ?? "not replaced yet");
  if (failing) return concern("down", failingText(failing));
  const deployment = deploymentOf(job);
  if (!deployment) return null;
  if (deployment.Status === "failed") {
    return concern("down", "deployment failed", deployment.StatusDescription);
  }
  return (
    awaitsPromotion(deployment) &&
    concern("closed", "canaries are healthy", "waiting to be promoted")
  );
}

function drainConcern(node) {
  const left = liveCountOn(node.id);
  return {
    sign: "draining",
    title: `${node.name} is draining`,
    note: left > 0 && `${plural(left, "allocation")} still there`,
    href: nodeLink(node.id),
  };
}

const concernRow = ({ sign, title, names, note, href }) => html`
  <a key=${href + title} class="item" href=${href}>
    <${Sign} of=${sign} />
    <strong>${title}</strong>
    ${names && html`<p>${names}</p>`}
    <p>${note}</p>
  </a>
`;

const feedRow = (line) => html`
  <a key=${line.key} class="item news" href=${lineLink(line)}>
    <${Sign} of=${line.sign} />
    <${LineText} line=${line} />
    <time>${line.at > 0 && when(line.at)}</time>
    <p>${causeOf(line)}</p>
  </a>
`;
