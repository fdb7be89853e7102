// The way to an allocation's shell. The shell itself is loaded when it is shown.
import { html } from "../html.js";
import { fleet } from "../live/fleet.js";
import { may } from "../live/session.js";
import { address, go } from "../route.js";

/** A command in a task of any other driver may see the node's own files. */
const ISOLATING_DRIVERS = ["docker", "exec", "podman"];

/** An address alone starts no command: any site can link to one. The button does. */
export const asked = { id: "" };

/** The tasks of a job's group in which the token may run commands. */
export function shellTasks(job, groupName) {
  const has = (capability) => may.inNamespace(job?.Namespace, capability);
  const isAllowed = ({ Driver: driver }) =>
    has("alloc-exec") && (ISOLATING_DRIVERS.includes(driver) || has("alloc-node-exec"));
  const group = job?.TaskGroups.find((one) => one.Name === groupName);
  return (group?.Tasks ?? []).filter(isAllowed).map((task) => task.Name);
}

/** `allocation` is the page's short record, `job` the whole job. */
export const hasShell = (allocation, job) =>
  allocation.status === "running" &&
  fleet.nodes.get(allocation.nodeId)?.agent !== "simulated" &&
  shellTasks(job, allocation.group).length > 0;

/** The actions of a job's tasks; `line` is the command, for people to read. */
export const actionsOf = (job) =>
  job.TaskGroups.flatMap(({ Name: group, Tasks: tasks }) =>
    tasks.flatMap(({ Name: task, Actions: actions }) =>
      (actions ?? []).map(({ Name: name, Command: command, Args: args }, index) => ({
        key: JSON.stringify([group, task, index]),
        group,
        task,
        name,
        line: [command, ...(args ?? [])].map(quoted).join(" "),
      })),
    ),
  );

const quoted = (word) => (/^[^\s"']+$/.test(word) ? word : JSON.stringify(word));

/** With an `action`, the button shows its command and allocation, to be started there. */
export function ShellButton({ allocation, job, action, look = "button" }) {
  if (!hasShell(allocation, job)) return null;
  function open() {
    asked.id = action ? "" : allocation.id;
    go(address(["allocations", allocation.id, "shell"], { action: action?.name, task: action?.task }));
  }
  return html`<button class=${look} onClick=${open}>${action ? "Run…" : "Shell"}</button>`;
}
