// Checks, whose results only the agents have: of a job, an allocation, or a service.
import { compareText, join, number, plural } from "../format.js";
import { html, useMemo } from "../html.js";
import { useStyle } from "../lazy.js";
import { allocationsOf, fleet, workOf } from "../live/fleet.js";
import { allocationLink, splitKey } from "../route.js";
import { askAgent, askServers, usePolled } from "./asking.js";

useStyle("why");

/** The agents of so many allocations are asked for one job or service. */
const ASKED_MAX = 20;
/** Of a service's jobs, so many are read to see whether they have checks. */
const JOBS_MAX = 5;
export const CHECKS_REREAD_MS = 5000;
const REPORTED = ["healthy", "failing", "pending", "stopping", "disconnected", "unreachable"];
const HEALTHS = [...REPORTED, "unknown", "not asked", "without checks"];

function hasChecks(record, allocation) {
  // An earlier version is not at hand, and may have had some.
  if (record?.Version !== allocation.version) return true;
  const group = record.TaskGroups.find((one) => one.Name === allocation.group);
  return [group, ...(group?.Tasks ?? [])].some((one) =>
    one?.Services?.some((service) => service.Checks?.length),
  );
}

/** Returns by the allocation's ID its `{results}` or `{error}`; the unhealthy are asked first. */
async function readChecks(signal, allocations) {
  const isUnhealthy = (one) => one.isHealthy === false;
  const asked = allocations
    .toSorted((a, b) => isUnhealthy(b) - isUnhealthy(a) || a.slot - b.slot)
    .slice(0, ASKED_MAX);
  const ask = ({ id, nodeId }) =>
    askAgent(signal, nodeId, `/v1/allocation/${id}/checks`, {}).then(
      (found) => [id, { results: Object.values(found) }],
      (error) => [id, { error }],
    );
  return new Map(await Promise.all(asked.map(ask)));
}

/** Returns a service's instances, each with its `health` and the `checks` that say so. */
export async function withHealth(signal, instances) {
  const allocations = [...new Set(instances.map((one) => one.AllocID))]
    .map((id) => fleet.allocations.get(id))
    .filter(Boolean);
  const records = new Map();
  for (const key of [...new Set(allocations.map((one) => one.jobKey))].slice(0, JOBS_MAX)) {
    const [name, namespace] = splitKey(key);
    const reading = askServers(signal, `/v1/job/${encodeURIComponent(name)}`, {
      namespace,
    });
    records.set(key, await reading.catch(() => null));
  }
  const checked = Object.groupBy(allocations, (one) =>
    hasChecks(records.get(one.jobKey), one),
  );
  const answers = await readChecks(signal, checked.true ?? []);
  for (const { id } of checked.false ?? []) answers.set(id, { results: [] });
  return instances.map((instance) => {
    const { results } = answers.get(instance.AllocID) ?? {};
    const checks = results?.filter((one) => one.Service === instance.ServiceName);
    const health = answers.has(instance.AllocID) ? healthOf(checks) : "not asked";
    return { ...instance, checks, health };
  });
}

function healthOf(checks) {
  if (!checks) return "unknown";
  if (!checks.length) return "without checks";
  if (checks.some((one) => one.Status === "failure")) return "failing";
  return checks.every((one) => one.Status === "success") ? "healthy" : "pending";
}

/** "2 healthy, 1 failing", of what `withHealth` returns. */
export function Healths({ instances }) {
  const groups = Object.groupBy(instances, (one) => one.health);
  const counts = HEALTHS.map(
    (one) => groups[one] && `${number(groups[one].length)} ${one}`,
  );
  return html`<span class=${groups.failing || groups.disconnected ? "is-down" : "dim"}>${join(counts)}</span>`;
}

export const outputOf = (result) =>
  join([result.StatusCode && `HTTP ${result.StatusCode}`, result.Output?.trim()], ": ");

/** The checks of running allocations. Each is told once for each status that it has. */
function Checks({ allocations, look }) {
  const version = allocations
    .slice(0, ASKED_MAX)
    .map((one) => one.id)
    .join();
  const load = (signal) => readChecks(signal, allocations);
  const { value: answers } = usePolled(load, version, CHECKS_REREAD_MS);
  const known = allocations
    .filter(({ id }) => answers?.has(id))
    .sort((a, b) => a.slot - b.slot);
  const results = known.flatMap((allocation) =>
    (answers.get(allocation.id).results ?? []).map((one) => ({ ...one, allocation })),
  );
  const errors = known.map(({ id }) => answers.get(id).error).filter(Boolean);
  if (!results.length && !errors.length) return null;
  const alike = Map.groupBy(results, (one) => [one.Status, one.Service, one.Check].join());
  const isSeveral = allocations.length > 1;
  const check = ([key, [one, ...others]]) => html`
    <div key=${key} class="check">
      <p>
        <strong>${one.Check}</strong>
        <span class="dim"> of ${one.Service} </span>
        <span class=${one.Status === "failure" ? "is-down" : "dim"}>
          ${{ success: "passes", failure: "fails" }[one.Status] ?? "is pending"}
        </span>
        ${
          isSeveral &&
          html`
            <span class="dim">
              ${" in "}
              <a class="link" href=${allocationLink(one.allocation.id)}>${one.allocation.name}</a>
              ${others.length > 0 && ` and ${number(others.length)} more`}
            </span>
          `
        }
      </p>
      ${outputOf(one) && html`<samp class="tail" tabindex="0">${outputOf(one)}</samp>`}
    </div>
  `;
  const whose = isSeveral ? `The checks of ${plural(errors.length, "allocation")}` : "They";
  const left = allocations.length - ASKED_MAX;
  return html`
    <section class=${look} aria-label="Checks">
      <h2>Checks</h2>
      ${[...alike].sort(([a], [b]) => compareText(a, b)).map(check)}
      ${errors.length > 0 && html`<p class="dim">${whose} cannot be read. ${errors[0].message}</p>`}
      ${left > 0 && html`<p class="dim">Those of ${plural(left, "more allocation")} are on their own pages.</p>`}
    </section>
  `;
}

const isChecked = (record, one) => one.status === "running" && hasChecks(record, one);
const hasServices = (record) =>
  record.TaskGroups.flatMap((group) => [group, ...group.Tasks]).some(
    (one) => one.Services?.length,
  );

export function JobChecks({ job, record }) {
  const allocations = useMemo(
    () => allocationsOf(job.key).filter((one) => isChecked(record, one)),
    [workOf(job), record],
  );
  const isShown = allocations.length > 0 && hasServices(record);
  return isShown && html`<${Checks} allocations=${allocations} look="box" />`;
}

/** `record` is the job in the allocation's own version. */
export function AllocationChecks({ allocation, record }) {
  const isShown = record && isChecked(record, { ...allocation, version: record.Version });
  return isShown && html`<${Checks} allocations=${[allocation]} />`;
}
