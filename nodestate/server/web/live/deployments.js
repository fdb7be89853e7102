// What a deployment's record says. The first view needs this, but not the deployment's forms.
import { number, sum } from "../format.js";

export const groupsOf = (deployment) => Object.values(deployment.TaskGroups ?? {});
export const hasCanaries = (group) => group.DesiredCanaries > 0 && !group.Promoted;

export const isActive = (deployment) =>
  Boolean(deployment) && !["successful", "cancelled", "failed"].includes(deployment.Status);

export function awaitsPromotion(deployment) {
  const groups = groupsOf(deployment).filter(hasCanaries);
  return (
    deployment.Status === "running" &&
    groups.some((group) => !group.AutoPromote) &&
    groups.every((group) => group.HealthyAllocs >= group.DesiredCanaries)
  );
}

/** A few words for the list of jobs, about what `deploymentOf` returns. */
export function deploymentNote(deployment) {
  if (!deployment) return "";
  if (deployment.Status !== "running") return `deployment ${deployment.Status}`;
  if (awaitsPromotion(deployment)) return "canaries wait to be promoted";
  const total = (field) => number(sum(groupsOf(deployment), (group) => group[field]));
  return `deploying, ${total("HealthyAllocs")} of ${total("DesiredTotal")} healthy`;
}
