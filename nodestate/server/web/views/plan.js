// A job's plan: what would change, what would not fit, and the form that runs it.
import { join, number, plural, span, when } from "../format.js";
import { html, useLayoutEffect, useRef } from "../html.js";
import { useStyle } from "../lazy.js";
import { whyUnplaced } from "../live/fleet.js";
import { may } from "../live/session.js";
import { jobLink } from "../route.js";
import { ActionForm } from "./actions.js";
import { Changes } from "./changes.js";
import { Checkbox, Facts } from "./parts.js";

useStyle("editor");

/** For each count of a plan: its words, and the steps of a rollout that say more. */
const UPDATES = [
  ["Place", "new", /^place|canary/],
  ["Canary", "as canary", /canary/],
  ["DestructiveUpdate", "replaced", /replace/],
  ["InPlaceUpdate", "updated in place", /in-place/],
  ["Migrate", "moved", /migrate/],
  ["Stop", "stopped", /stop/],
  // This count includes the allocations that a later step replaces.
  ["Ignore", "unchanged", /./],
];

const isEdited = ({ key }, base) => key === (base && `${base.ID}@${base.Namespace}`);

/** What the user has not seen and would overwrite: `[why, what they have to agree to]`. */
function unseen(plan, base) {
  const { name, current, answer } = plan;
  const index = answer.JobModifyIndex;
  if (!isEdited(plan, base)) {
    return (
      index > 0 && [`A job named ${name} exists already.`, `Replace the existing ${name}`]
    );
  }
  if (index === base.JobModifyIndex) return null;
  if (!index) return [`${name} was purged after you opened it.`, `Create ${name} again`];
  const version = current ? `version ${current.Version}` : "that version";
  return [
    `${name} was changed after you opened it. Running this may undo that change.`,
    `Overwrite ${version}`,
  ];
}

function titleOf({ name, answer }) {
  if (!answer.JobModifyIndex) return `${name} would be created`;
  return answer.Diff.Type === "None"
    ? `${name} would stay as it is`
    : `${name} would change`;
}

/** `base` is the job as it was when it was opened for editing. */
export function Plan({ plan, base, isBusy, onKeep, onRun, onClose }) {
  const { name, namespace, current, scaled, answer } = plan;
  const heading = useRef();
  useLayoutEffect(() => {
    heading.current.focus({ preventScroll: true });
    heading.current.parentNode.scrollIntoView(); // on a phone it is below the file
  }, []);
  const [danger, consent] = unseen(plan, base) || [];
  const launchAt = Date.parse(answer.NextPeriodicLaunch);
  const notes = [
    namespace !== "default" && `In the namespace ${namespace}.`,
    base && !isEdited(plan, base) && `This is another job: ${base.ID} stays as it is.`,
    current?.Stop && !plan.job.Stop && "It is stopped, and would start.",
    answer.Diff.Type === "None" && "No version is made, so this text is not kept.",
    launchAt > 0 && `Its next launch would be at ${when(launchAt)} your time.`,
  ];
  const keep = ({ name: group, now, written, isKept }) => html`
    <${Checkbox}
      label="Keep ${group} at ${number(now)}, as it is scaled; the file says ${written}"
      checked=${isKept}
      onChange=${(checked) => onKeep(group, checked)}
    />
  `;
  const changes = html`<${Changes} diff=${answer.Diff} />`;
  const form = html`
    <${ActionForm}
      submit="Run"
      reasonHint="release 2.4"
      run=${onRun}
      done="${name} is submitted."
      onClose=${onClose}
    >
      ${consent && html`<label class="checkbox"><input type="checkbox" required />${consent}</label>`}
      <${Unstable} warning=${answer.Unstable} />
    <//>
  `;
  return html`
    <section>
      <h2 class="verdict" tabindex="-1" ref=${heading}>${titleOf(plan)}</h2>
      ${
        danger &&
        html`
          <p class="fault" role="alert">
            ${`${danger} `}
            ${current && html`<a class="link" href=${jobLink(plan.key, "versions")}>Show its versions</a>`}
          </p>
        `
      }
      ${notes.filter(Boolean).map((note) => html`<p>${note}</p>`)} ${scaled.map(keep)}
      ${answer.Diff.Type === "Edited" && changes}
      ${answer.Diff.Type === "Added" && html`<details><summary>All its fields</summary>${changes}</details>`}
    </section>
    <${Effects} answer=${answer} job=${plan.job} />
    ${
      !isBusy &&
      html`
        <section>
          ${may.runJobs(namespace) ? form : html`<p class="dim">Your token may not run jobs in ${namespace}.</p>`}
        </section>
      `
    }
  `;
}

/** For a form that rolls a version out: the servers' `warning`, which the user has to tick. */
export const Unstable = ({ warning, note }) =>
  warning &&
  html`
    <p class="is-down">${join([warning, note], " ")}</p>
    <label class="checkbox"><input type="checkbox" required />Roll out the unstable version</label>
  `;

/** What the servers' `answer` to a plan means for the allocations of `job`. */
export const Effects = ({ answer, job }) => html`
  <${Placements} answer=${answer} job=${job} />
  <${Warnings} answer=${answer} />
`;

function Placements({ answer, job }) {
  const isParent = job.Periodic || (job.ParameterizedJob && !job.Dispatched);
  const failures = answer.FailedTGAllocs ?? {};
  const updates = answer.Annotations.DesiredTGUpdates;
  function group(name) {
    const rollout = answer.Rollout?.[name];
    const steps = rollout?.Steps ?? [];
    const counts = UPDATES.filter(
      ([kind, , action]) =>
        updates[name]?.[kind] && !steps.some((one) => action.test(one.Action)),
    ).map(([kind, words]) => `${number(updates[name][kind])} ${words}`);
    const metrics = Object.hasOwn(failures, name) && failures[name];
    const failure =
      metrics &&
      html`
        <p class="is-down">
          ${plural(metrics.CoalescedFailures + 1, "allocation")} would have no place:
        </p>
        ${whyUnplaced(metrics, job, name).map((reason) => html`<p class="is-down">${reason}</p>`)}
      `;
    const after = join(
      [
        rollout?.DurationMin && `This takes at least ${span(rollout.DurationMin / 1e6)}.`,
        rollout?.OnFailure,
      ],
      " ",
    );
    return [
      name,
      html`
        <p>${join(counts) || (!steps.length && "None")}</p>
${steps.length > 1 ? html`<ol>${steps.map((step) => html`<li>${step.Text}</li>`)}</ol>` : steps[0]?.Text}
        ${failure}
        <p class="dim">${after}</p>
      `,
    ];
  }
  const groups = Object.keys({ ...updates, ...failures });
  return html`
    <section>
      <h2>${isParent ? "Allocations of a child" : "Allocations"}</h2>
      ${groups.length ? html`<${Facts} facts=${groups.map(group)} />` : html`<p class="dim">None.</p>`}
    </section>
  `;
}

function Warnings({ answer }) {
  const warnings = [
    ...answer.Warnings.split("\n* ").slice(1),
    ...Object.entries(answer.Rollout ?? {}).flatMap(([name, { Risks: risks }]) =>
      (risks ?? []).map((risk) => `${name}: ${risk}`),
    ),
  ];
  return (
    warnings.length > 0 &&
    html`
      <section>
        <h2>${plural(warnings.length, "warning")}</h2>
        ${warnings.map((text) => html`<p class="warning">${text.trim()}</p>`)}
      </section>
    `
  );
}
