// A job's latest deployment: how far each group is, and promoting its canaries.
import { join, number, sum } from "../format.js";
import { html } from "../html.js";
import { write } from "../live/api.js";
import { fleet } from "../live/fleet.js";
import { may } from "../live/session.js";
import { ActionForm, Actions } from "./actions.js";
import { Bar, useRecord } from "./parts.js";

const PROMOTE = { label: "Promote", Form: PromoteForm };

const groupsOf = (deployment) => Object.values(deployment.TaskGroups ?? {});
const hasCanaries = (group) => group.DesiredCanaries > 0 && !group.Promoted;

export function awaitsPromotion(deployment) {
  const groups = groupsOf(deployment).filter(hasCanaries);
  return (
    deployment.Status === "running" &&
    groups.some((group) => !group.AutoPromote) &&
    groups.every((group) => group.HealthyAllocs >= group.DesiredCanaries)
  );
}

/** A few words for the list of jobs; none if there is nothing to watch. */
export function deploymentNote(deployment) {
  if (!deployment || ["successful", "cancelled"].includes(deployment.Status)) return "";
  if (deployment.Status !== "running") return `deployment ${deployment.Status}`;
  if (awaitsPromotion(deployment)) return "canaries wait to be promoted";
  const total = (field) => number(sum(groupsOf(deployment), (group) => group[field]));
  return `deploying, ${total("HealthyAllocs")} of ${total("DesiredTotal")} healthy`;
}

export function Deployment({ deployment }) {
  const mayPromote =
    awaitsPromotion(deployment) &&
    ["submit-job", "promote-deployment"].some((right) =>
      may.inNamespace(deployment.Namespace, right),
    );
  return html`
    <section>
      <h3>Deployment of version ${deployment.JobVersion}</h3>
      <p class=${deployment.Status === "failed" ? "is-down" : ""}>
        ${deployment.StatusDescription}
      </p>
      ${Object.entries(deployment.TaskGroups ?? {}).map(groupProgress)}
      ${deployment.Status === "running" && html`<${Waits} deployment=${deployment} />`}
      <${Actions} actions=${mayPromote ? [PROMOTE] : []} deployment=${deployment} />
    </section>
  `;
}

function Waits({ deployment: { ID: id, Namespace: namespace, ModifyIndex: index } }) {
  const { record } = useRecord(
    `/v1/deployment/progress/${id}`,
    { namespace },
    index + fleet.workVersion,
  );
  return record?.WaitsFor.map(
    (wait) => html`<p class="dim">${wait.TaskGroup} waits for ${wait.Text}</p>`,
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
    <div class="line">
      <span class="grow cut">${name}</span>
      <span class="dim">${text}</span>
    </div>
    <${Bar}
      parts=${{ used: healthy, moving: placed - healthy - failed, failed }}
      total=${Math.max(total, placed)}
    />
  `;
}

function PromoteForm({ deployment, onClose }) {
  const { ID: id, Namespace: namespace } = deployment;
  const promote = () =>
    write(
      `/v1/deployment/promote/${id}`,
      { DeploymentID: id, All: true },
      { query: { namespace } },
    );
  return html`
    <${ActionForm}
      submit="Promote version ${deployment.JobVersion}"
      run=${promote}
      done="The canaries are promoted."
      onClose=${onClose}
    >
      <p>The other allocations are replaced with this version.</p>
    <//>
  `;
}
