// An allocation's shell: which command runs in which task, and how it ended.
import { html, useEffect, useRef, useState } from "../html.js";
import { useStyle } from "../lazy.js";
import { route } from "../route.js";
import { Checkbox, Select } from "./parts.js";
import { actionsOf, asked, shellTasks } from "./shell-button.js";
import { openTerminal, runCommand } from "./terminal.js";

useStyle("shell");

/** Agents set no `TERM` outside of containers, and editors and pagers need one. */
const SHELL = "/bin/sh -c 'TERM=xterm-256color exec /bin/sh'";
const LOST = "The connection was lost. Whether the command still runs is unknown.";

/** Split at spaces, except within quotes. */
const wordsOf = (line) =>
  (line.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? []).map((word) =>
    word.replace(/"([^"]*)"|'([^']*)'/g, "$1$2"),
  );

export function Shell({ record }) {
  const tasks = shellTasks(record.Job, record.TaskGroup);
  if (!tasks.length) return html`<p class="dim">Your token may not run commands here.</p>`;
  const { action: name, task } = route.params;
  if (name === undefined) return html`<${Session} record=${record} tasks=${tasks} />`;
  const action = actionsOf(record.Job).find(
    (one) => one.group === record.TaskGroup && one.task === task && one.name === name,
  );
  return action
    ? html`<${Session} key="${task}/${name}" record=${record} tasks=${[task]} action=${action} />`
    : html`<p class="dim">This allocation has no such action.</p>`;
}

/** The path and query that run an action, or else the words of a command. */
function requestFor(record, task, action, words) {
  if (!action) {
    const query = { task, command: JSON.stringify(words) };
    return { path: `/v1/client/allocation/${record.ID}/exec`, query };
  }
  return {
    path: `/v1/job/${encodeURIComponent(record.JobID)}/action`,
    query: { namespace: record.Namespace, allocID: record.ID, task, action: action.name },
  };
}

function Session({ record, tasks, action }) {
  const isUp = (name) => record.TaskStates?.[name]?.State === "running";
  const [task, setTask] = useState(tasks.find(isUp) ?? tasks[0]);
  const [typed, setTyped] = useState(SHELL);
  // The servers run the action as it is now, and an in-place update can change it.
  const line = action?.line ?? typed;
  const [agreed, setAgreed] = useState(line);
  const [state, setState] = useState({ text: "No command runs." });
  const [isSpoken, setSpoken] = useState(false);
  const box = useRef();
  const own = useRef({}).current;

  function start() {
    const { terminal } = own;
    const words = wordsOf(line);
    setAgreed(line);
    terminal.reset();
    terminal.focus();
    own.hangUp = runCommand(terminal, { ...requestFor(record, task, action, words), onEnd });
    const text = `${action?.name ?? words[0]} in ${task}. Leaving this view hangs up. Shift+Tab leaves the terminal.`;
    setState({ text, isRunning: true });
  }
  function onEnd({ code, reason }) {
    let text = `The command ended with exit code ${code}.`;
    if (code === undefined) text = reason ? `Failed: ${reason}` : LOST;
    setState({ text, isBad: code !== 0 });
  }
  function onSubmit(event) {
    event.preventDefault();
    if (!state.isRunning) return start();
    own.hangUp();
    setState({ text: "You have hung up." });
  }
  function speak(isOn) {
    own.terminal.options.screenReaderMode = isOn;
    setSpoken(isOn);
  }
  useEffect(() => {
    own.terminal = openTerminal(box.current);
    if (asked.id === record.ID) start();
    asked.id = "";
    return () => {
      own.hangUp?.();
      own.terminal.dispose();
    };
  }, []);

  const renewal = html`
    <label key=${line} class="checkbox is-closed">
      <input type="checkbox" required />Run the changed command
    </label>
  `;
  return html`
    <form class="shell-command" onSubmit=${onSubmit}>
      <fieldset disabled=${state.isRunning}>
        ${
          tasks.length > 1 &&
          html`<${Select} label="Task" options=${tasks.map((one) => [one, one])} value=${task} onChoose=${setTask} />`
        }
        <input
          aria-label="Command"
          required
          readonly=${Boolean(action)}
          pattern=".*\\S.*"
          autocapitalize="off"
          spellcheck=${false}
          value=${line}
          onInput=${(event) => setTyped(event.target.value)}
        />
        ${action && line !== agreed && renewal}
      </fieldset>
      <button class="button ${state.isRunning ? "" : "main"}">
        ${state.isRunning ? "Hang up" : "Start"}
      </button>
    </form>
    <div class="shell-screen" role="group" aria-label="Terminal"><div ref=${box} /></div>
    <div class="tools">
      <p class=${state.isBad ? "is-down" : "dim"} aria-live="polite">${state.text}</p>
      <${Checkbox} label="For a screen reader" checked=${isSpoken} onChange=${speak} />
    </div>
  `;
}
