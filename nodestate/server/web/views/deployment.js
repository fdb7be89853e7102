// A job's latest deployment: how far each group is, and promoting, pausing or failing it.
import { join, number } from "../format.js";
import { html, useState } from "../html.js";
import { CURRENT, read } from "../live/api.js";
import { groupsOf, hasCanaries, isActive } from "../live/deployments.js";
import { fleet } from "../live/fleet.js";
import { JOB_CHANGED } from "../live/jobfiles.js";
import { may } from "../live/session.js";
import { ActionForm, Actions } from "./actions.js";
import { Bar, useRecord } from "./parts.js";

const PROMOTE = { label: "Promote", Form: PromoteForm };
const PAUSE = { label: "Pause", Form: PauseForm };
const RESUME = { label: "Resume", Form: PauseForm };
const FAIL = { label: "Fail", Form: FailForm };

/** Why the canaries cannot be promoted now, if so. */
function unpromotableText(deployment) {
  const canaries = groupsOf(deployment).filter(hasCanaries);
  if (!canaries.length) return "The canaries were promoted meanwhile.";
  const areHealthy = canaries.every((one) => one.HealthyAllocs >= one.DesiredCanaries);
  return !areHealthy && "Not every canary is healthy now.";
}

export function Deployment({ deployment }) {
  const { Status: status } = deployment;
  const mayChange = (verb) =>
    isActive(deployment) &&
    may.inNamespace(deployment.Namespace, "submit-job", `${verb}-deployment`);
  const actions = [
    !unpromotableText(deployment) && mayChange("promote") && PROMOTE,
    mayChange("pause") && (status === "paused" ? RESUME : PAUSE),
    mayChange("fail") && FAIL,
  ];
  return html`
    <section class="box">
      <h2>Deployment of version ${deployment.JobVersion}</h2>
      <p class=${status === "failed" ? "is-down" : ""}>${deployment.StatusDescription}</p>
      <div class="gauges">
        ${Object.entries(deployment.TaskGroups ?? {}).map(groupProgress)}
      </div>
      ${status === "running" && html`<${Waits} deployment=${deployment} />`}
      <${Actions} actions=${actions} deployment=${deployment} />
    </section>
  `;
}

function Waits({ deployment: { ID: id, Namespace: namespace, ModifyIndex: index } }) {
  const { record } = useRecord(
    `/v1/deployment/progress/${id}`,
    { namespace },
    index + fleet.workVersion,
  );
  // The text may end with a command to type, for which this page has a button or a box.
  const reason = (wait) => wait.Text.replace(/: nodestate .*/, "");
  return record?.WaitsFor.map(
    (wait) => html`<p class="dim">${wait.TaskGroup} waits for ${reason(wait)}.</p>`,
  );
}

function groupProgress([name, group]) {
  const {
    HealthyAllocs: healthy,
    UnhealthyAllocs: failed,
    PlacedAllocs: placed,
    DesiredTotal: total,
  } = group;
  const text = join([
    hasCanaries(group)
      ? `${healthy} of ${group.DesiredCanaries} canaries healthy`
      : `${number(healthy)} of ${number(total)} healthy`,
    failed && `${number(failed)} unhealthy`,
  ]);
  return html`
    <span class="cut">${name}</span>
    <${Bar}
      parts=${{ running: healthy, moving: placed - healthy - failed, failed }}
      total=${Math.max(total, placed)}
    />
    <span class="dim right">${text}</span>
  `;
}

const change = (write, { ID: id, Namespace: namespace }, verb, reason, body) =>
  write(`/v1/deployment/${verb}/${id}`, body && { DeploymentID: id, ...body }, {
    query: { namespace },
    reason,
  });

const endedText = (deployment) =>
  !isActive(deployment) && "The deployment has ended meanwhile.";

function PromoteForm({ deployment, onClose }) {
  const effect =
    deployment.Status === "paused"
      ? "Old allocations make way for the canaries now. The rest are replaced once the deployment is resumed."
      : "The other allocations are replaced with this version.";
  return html`
    <${ActionForm}
      submit="Promote version ${deployment.JobVersion}"
      consent=${effect}
      obstacle=${endedText(deployment) || unpromotableText(deployment)}
      reasonHint="the canary looks fine"
      run=${(reason, write) => change(write, deployment, "promote", reason, { All: true })}
      done="The canaries are promoted."
      onClose=${onClose}
    >
      <p>${effect}</p>
    <//>
  `;
}

function PauseForm({ deployment, onClose }) {
  // Fixed when the form opens: somebody else's pause must not turn it into its opposite.
  const [pauses] = useState(deployment.Status !== "paused");
  return html`
    <${ActionForm}
      submit="${pauses ? "Pause" : "Resume"} the deployment"
      obstacle=${endedText(deployment)}
      reasonHint="waiting for the database"
      run=${(reason, write) => change(write, deployment, "pause", reason, { Pause: pauses })}
      done="The deployment ${pauses ? "is paused" : "goes on"}."
      onClose=${onClose}
    >
      <p>
        ${pauses ? "What runs stays, and nothing more is replaced." : "Replacing goes on."}
      </p>
    <//>
  `;
}

/** What failing a deployment does. `versions` are those of a job that reverts by itself. */
function failureText(deployment, versions) {
  const stable = versions?.Versions.find((one) => one.Stable);
  if (!stable || stable.Version === deployment.JobVersion) {
    return "Nothing more is replaced. The job keeps this version until you revert it.";
  }
  const counts = stable.TaskGroups.map((one) => `${number(one.Count)} of ${one.Name}`);
  return `The job goes back to version ${stable.Version}, which is stable: ${join(counts)}.`;
}

function FailForm({ deployment, onClose }) {
  const { JobID: name, Namespace: namespace } = deployment;
  const reverts = groupsOf(deployment).some((group) => group.AutoRevert);
  const path = reverts && `/v1/job/${encodeURIComponent(name)}/versions`;
  const [rereads, setRereads] = useState(0);
  const index = fleet.jobs.get(`${name}@${namespace}`)?.index;
  const { record, error } = useRecord(path, { namespace }, [index, rereads].join());
  let effect = failureText(deployment, record);
  if (error) effect = "The job goes back to its latest stable version, if it has one.";
  else if (reverts && !record) effect = null;
  async function fail(reason, write) {
    // No event tells that a version was marked stable or not by hand, so look once more.
    const current = record && (await read(path, { namespace, ...CURRENT }));
    if (current && failureText(deployment, current) !== effect) {
      setRereads(rereads + 1);
      throw new Error(JOB_CHANGED);
    }
    await change(write, deployment, "fail", reason);
  }
  return html`
    <${ActionForm}
      submit="Fail version ${deployment.JobVersion}"
      consent=${effect}
      obstacle=${endedText(deployment)}
      reasonHint="errors in the canary"
      run=${fail}
      done="The deployment has failed."
      onClose=${onClose}
    >
      <p>${effect}</p>
    <//>
  `;
}
