// Picks, of all that happened to an allocation's tasks, the event that says why it fails.
// `TaskState.failure` in model/allocation.py does the same for the commands.

const ON_PURPOSE = ["Killing", "Restart Signaled"];
const FAILED_CHECK = "healthcheck: ";
/** These end an attempt to start, and lack `FailsTask` if the task may be restarted. */
const NOT_STARTED = [
  "Driver Failure",
  "Setup Failure",
  "Failed Validation",
  "Failed Artifact Download",
];

/** The latest of a task's events that says why it failed or was restarted, if any. */
function failingEvent(events, hasFailed) {
  return events.findLast((event, position) => {
    if (event.Type === "Terminated") {
      const isOnPurpose = ON_PURPOSE.includes(events[position - 1]?.Type);
      return (event.ExitCode || hasFailed) && !isOnPurpose;
    }
    return (
      NOT_STARTED.includes(event.Type) ||
      event.RestartReason?.startsWith(FAILED_CHECK) ||
      (event.FailsTask && event.Type !== "Not Restarting")
    );
  });
}

/**
 * Why an allocation of the API has failed, waits to restart a task, or is unhealthy:
 * `{task, type, text, at, restarts}`, or null. A task that runs again has no failure.
 */
export function failureOf(raw) {
  const states = Object.entries(raw.TaskStates ?? {}).sort(([a], [b]) => (a < b ? -1 : 1));
  const first = (pick) =>
    states.flatMap(([task, state]) => {
      const event = pick(state, state.Events ?? []);
      return event ? [toFailure(task, state, event)] : [];
    });
  const failures = first(
    (state, events) =>
      (state.Failed || state.State === "pending") &&
      failingEvent(events, state.Failed || state.Restarts > 0),
  );
  const unhealthy = first(
    (_, events) =>
      raw.DeploymentStatus?.Healthy === false &&
      !raw.DeploymentStatus.Checks &&
      events.findLast((event) => event.Type === "Alloc Unhealthy"),
  );
  const own = failures.find((one) => one.type !== "Sibling Task Failed");
  return own ?? failures[0] ?? unhealthy[0] ?? null;
}

function toFailure(task, state, event) {
  const message = event.DisplayMessage || event.Message || event.Type;
  const notes = [event.Signal && `signal ${event.Signal}`, event.Message].filter(Boolean);
  const exit = `exited with code ${event.ExitCode ?? 0}`;
  const ending = notes.length ? `${exit} (${notes.join(", ")})` : exit;
  return {
    task,
    type: event.Type,
    text: event.Type === "Terminated" ? ending : message,
    at: event.Time / 1e6,
    restarts: state.Restarts,
  };
}
