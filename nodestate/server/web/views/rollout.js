// Start, Scale and Revert. Each runs a kept version of a job, with some counts, after its plan.
import { join, number } from "../format.js";
import { html, useEffect, useState } from "../html.js";
import { isActive } from "../live/deployments.js";
import { fleet, workOf } from "../live/fleet.js";
import {
  JOB_CHANGED,
  planVersion,
  startJob,
  writeUnlessChanged,
} from "../live/jobfiles.js";
import { may } from "../live/session.js";
import { ActionForm } from "./actions.js";
import { Changes } from "./changes.js";
import { Checkbox, Choice, useRecord, useTicks } from "./parts.js";
import { Effects, Unstable } from "./plan.js";

/** A plan costs the servers a run of the scheduler, so none is made for each key pressed. */
const TYPING_MS = 150;
/** Whether the work fits also depends on other jobs, and on the nodes. */
const REPLAN_MS = 5000;

export const mayRevert = (job) =>
  may.inNamespace(job.namespace, "submit-job", "revert-job");
/** A new version of such a job would run its finished work again, or hide its result. */
export const isFinishedChild = (job) => Boolean(job.parentKey) && job.status === "dead";

const groupIn = (version, name) => version.TaskGroups.find((one) => one.Name === name);

function allows(group, count) {
  const { Min: min = 0, Max: max = Infinity } = group.Scaling ?? {};
  return min <= count && count <= max;
}

/**
 * Offers to keep each count that the job has now, where `version` has another and allows this
 * one; not for the group `except`. Returns `{counts, dropped, boxes}`: the kept counts by group,
 * the groups that the user has unticked, and the checkboxes.
 */
function useKeptCounts(record, version, except) {
  const [dropped, setDropped] = useState([]);
  const scaled = record.TaskGroups.filter(({ Name: name, Count: count }) => {
    const group = version && name !== except && groupIn(version, name);
    return group && group.Count !== count && allows(group, count);
  });
  const box = ({ Name: name, Count: count }) => html`
    <${Checkbox}
      label="Keep ${name} at ${number(count)}; version ${version.Version} has ${number(groupIn(version, name).Count)}"
      checked=${!dropped.includes(name)}
      onChange=${(isKept) => setDropped(isKept ? dropped.filter((one) => one !== name) : [...dropped, name])}
    />
  `;
  const kept = scaled.filter((one) => !dropped.includes(one.Name));
  const counts = Object.fromEntries(kept.map((one) => [one.Name, one.Count]));
  return { counts, dropped, boxes: scaled.map(box) };
}

/** A sentence for each count that cannot be kept. Not every token may see that in a plan. */
function lostCountTexts(record, version, counts) {
  return record.TaskGroups.flatMap(({ Name: name, Count: count }) => {
    const group = groupIn(version, name);
    if (!group || Object.hasOwn(counts, name) || allows(group, count)) return [];
    const change = `${name} goes from ${number(count)} to ${number(group.Count)}`;
    const limits = `${number(group.Scaling.Min)} to ${number(group.Scaling.Max)}`;
    return `${change}: version ${version.Version} allows ${limits}.`;
  });
}

async function revert(write, job, record, version, counts, reason) {
  const body = {
    JobID: job.name,
    JobVersion: version.Version,
    Counts: counts,
    EnforcePriorVersion: record.Version,
  };
  await writeUnlessChanged(write, `${job.path}/revert`, body, job.namespace, reason);
}

/** The job's versions, with the servers' `Fallback`, and by version why it is `Unstable`. */
const useJudgedVersions = (job) =>
  useRecord(
    `${job.path}/versions`,
    { namespace: job.namespace, fallback: true },
    [job.index, fleet.deployments.get(job.key)?.Status].join(),
  );

/**
 * Starting or scaling rolls out the current version, even if it has failed. So the servers'
 * fallback is offered too. Returns `{version, picked, field}`: the version to run,
 * or null until the versions are read; the user's own pick; and the field for it.
 */
function useVersionChoice(job, record, startsNothing = false) {
  const [picked, setPicked] = useState();
  const { record: kept, error } = useJudgedVersions(job);
  if (!kept) return { version: null, field: error && html`<p>${error.message}</p>` };

  const warning = kept.Unstable?.[kept.Versions[0].Version];
  const earlier = kept.Versions.find((one) => one.Version === kept.Fallback?.Version);
  if (!earlier || !mayRevert(job)) {
    const note = earlier && `Your token may not go back to version ${earlier.Version}.`;
    const field = !startsNothing && html`<${Unstable} warning=${warning} note=${note} />`;
    return { version: record, field };
  }
  const labels = [
    `${earlier.Version}, ${earlier.Stable ? "stable" : "earlier"}`,
    `${record.Version}, ${warning ? "unstable" : "current"}`,
  ];
  const goesBack = picked ?? Boolean(warning);
  const field = html`
    ${warning && html`<p class="is-down">${warning}</p>`}
    <${Choice}
      look="segments"
      label="Version"
      options=${labels}
      value=${labels[goesBack ? 0 : 1]}
      onChoose=${(label) => setPicked(label === labels[0])}
    />
  `;
  return { version: goesBack ? earlier : record, picked, field };
}

/**
 * Plan `version` with `counts`, and again when the state changes. Returns `{answer}`, `{error}`,
 * or neither if the token may not plan; null until there is a plan for the user's `choices`.
 * After a change of the job, the last plan stays in sight without `isCurrent`.
 */
function usePlan({ job, record, version, counts, choices }) {
  const [plan, setPlan] = useState(null);
  const mayPlan = may.inNamespace(job.namespace, "submit-job", "plan-job");
  const { running, starting, unknown } = workOf(job);
  const ticks = useTicks(REPLAN_MS);
  const [isAsking, setAsking] = useState(false);
  const asked = JSON.stringify([version?.Version, counts, choices, record.JobModifyIndex]);
  const moment = JSON.stringify([running, starting, unknown, ticks]);
  const isOutdated = plan?.asked !== asked || plan.moment !== moment;
  useEffect(() => {
    if (!version || isAsking || !isOutdated) return;
    const timer = setTimeout(async () => {
      setAsking(true);
      const made = { asked, moment, choices };
      try {
        if (mayPlan) made.answer = await planVersion(job, version.Version, counts);
      } catch (error) {
        made.error = error;
      }
      setPlan(made);
      setAsking(false);
    }, TYPING_MS);
    return () => clearTimeout(timer);
  }, [asked, isOutdated, isAsking]);
  if (!version || plan?.choices !== choices) return null;
  const index = plan.answer?.JobModifyIndex ?? record.JobModifyIndex;
  return { ...plan, isCurrent: plan.asked === asked && index === record.JobModifyIndex };
}

/**
 * What of a plan the user agrees to: the kinds of change in each group, and which groups do not
 * fit. Not the numbers: during a rollout they change faster than anyone could agree to a revert.
 */
function summaryOf({ answer }) {
  const kindsOf = (updates) =>
    Object.keys(updates).filter((kind) => updates[kind] && kind !== "Ignore");
  const groups = Object.entries(answer?.Annotations.DesiredTGUpdates ?? {});
  return [
    answer?.JobModifyIndex,
    groups.map(([name, updates]) => [name, kindsOf(updates)]),
    Object.keys(answer?.FailedTGAllocs ?? {}),
  ];
}

/**
 * An `ActionForm` that shows the plan for `version` with `counts`. `choices` is a text that
 * changes only with what the user has entered. A plan that is refused is an `obstacle`.
 */
function PlannedForm(props) {
  const { job, record, version, counts, choices, obstacle, run, children, ...form } = props;
  const plan = usePlan({ job, record, version, counts, choices });
  const fault = obstacle || plan?.error?.message;
  function runPlanned(reason, write) {
    if (!plan.isCurrent) throw new Error(JOB_CHANGED);
    return run(reason, write);
  }
  let content = html`<p class="dim">Asking the servers…</p>`;
  if (plan?.answer) {
    content = html`
      <${Changes} diff=${plan.answer.Diff} />
      <${Effects} answer=${plan.answer} job=${version} />
    `;
  } else if (plan) content = html`<p class="dim">Your token may not ask for a plan.</p>`;
  const lostCounts = version ? lostCountTexts(record, version, counts) : [];
  const consent =
    plan && JSON.stringify([record.JobModifyIndex, version.Version, summaryOf(plan)]);
  return html`
    <${ActionForm} ...${{ ...form, consent, choices }} obstacle=${fault} run=${runPlanned}>
      ${children}
      ${lostCounts.map((text) => html`<p class="is-down">${text}</p>`)}
      ${!fault && html`<div class="plan">${content}</div>`}
    <//>
  `;
}

export function StartForm({ job, record, onClose }) {
  const { version, picked, field } = useVersionChoice(job, record);
  const { counts, dropped, boxes } = useKeptCounts(record, version);
  const start = (reason, write) =>
    version === record
      ? startJob(write, job.name, job.namespace, record.JobModifyIndex, reason)
      : revert(write, job, record, version, counts, reason);
  return html`
    <${PlannedForm}
      ...${{ job, record, version, counts, onClose }}
      choices=${JSON.stringify([picked, dropped])}
      obstacle=${!record.Stop && `${job.name} was started meanwhile.`}
      submit="Start ${job.name}"
      reasonHint="the database is back"
      run=${start}
      done="${job.name} is starting."
    >
      ${job.spawns && html`<p>It makes children again.</p>`} ${field} ${boxes}
    <//>
  `;
}

export function ScaleForm({ job, record, onClose }) {
  const groups = record.TaskGroups;
  const [name, setName] = useState(groups[0].Name);
  const [count, setCount] = useState(String(groups[0].Count));
  const group = groupIn(record, name);
  const { version, picked, field } = useVersionChoice(job, record, Number(count) === 0);
  const { counts: kept, dropped, boxes } = useKeptCounts(record, version, name);
  const counts = { ...kept, [name]: Number(count) };
  function choose(chosen) {
    setName(chosen);
    setCount(String(groupIn(record, chosen).Count));
  }
  function scale(reason, write) {
    if (version !== record) return revert(write, job, record, version, counts, reason);
    const body = {
      Target: { Group: name },
      Count: Number(count),
      // From an outdated count, what looks like a step up may stop allocations.
      JobModifyIndex: record.JobModifyIndex,
    };
    return writeUnlessChanged(write, `${job.path}/scale`, body, job.namespace, reason);
  }
  const obstacle =
    (record.Stop && `${job.name} was stopped meanwhile.`) ||
    (isFinishedChild(job) && `${job.name} has finished meanwhile.`) ||
    (!group && `${job.name} no longer has a group ${name}.`) ||
    (!count && "Enter a count.");
  // No obstacle: the record does not tell a written update block from the default one.
  const mayBeRefused = version === record && isActive(fleet.deployments.get(job.key));
  return html`
    <${PlannedForm}
      ...${{ job, record, version, counts, obstacle, onClose }}
      choices=${JSON.stringify([name, count, picked, dropped])}
      submit="Scale ${name} from ${number(group?.Count ?? 0)} to ${count || "…"}"
      reasonHint="sale on Friday"
      run=${scale}
      done="${name} has a count of ${count}."
    >
      ${
        (groups.length > 1 || !group) &&
        html`
          <${Choice}
            look="segments"
            label="Group"
            options=${groups.map((one) => one.Name)}
            value=${name}
            onChoose=${choose}
          />
        `
      }
      <label>
        Count
        <input
          type="number"
          required
          min=${group?.Scaling?.Min ?? 0}
          max=${group?.Scaling?.Max}
          value=${count}
          onInput=${(event) => setCount(event.target.value)}
        />
      </label>
      ${field} ${boxes}
      ${mayBeRefused && html`<p class="dim">A job with an update block cannot be scaled until its deployment has ended.</p>`}
    <//>
  `;
}

export function RevertForm({ job, record, earlier, onClose }) {
  const { counts, dropped, boxes } = useKeptCounts(record, earlier);
  const { record: kept, error } = useJudgedVersions(job);
  const effect = [
    `The job goes back to the definition of version ${earlier.Version}.`,
    record.Stop && "It is stopped, and would start.",
  ];
  return html`
    <${PlannedForm}
      ...${{ job, record, counts, onClose }}
      version=${kept || error ? earlier : null}
      choices=${JSON.stringify(dropped)}
      obstacle=${isFinishedChild(job) && `${job.name} has finished meanwhile.`}
      submit="Revert to version ${earlier.Version}"
      reasonHint="errors after the release"
      run=${(reason, write) => revert(write, job, record, earlier, counts, reason)}
      done="${job.name} goes back to version ${earlier.Version}."
    >
      <p>${join(effect, " ")}</p>
      <${Unstable} warning=${kept?.Unstable?.[earlier.Version]} />
      ${boxes}
    <//>
  `;
}
