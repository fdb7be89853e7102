// An allocation: its state, and what its tasks write.
import { capitalize, join, number } from "../format.js";
import { html } from "../html.js";
import { write } from "../live/api.js";
import { fleet, hasFailed, isLive, toAllocation } from "../live/fleet.js";
import { may } from "../live/session.js";
import { jobLink, nodeLink, route, setParams } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { Log } from "./log.js";
import { Blank, Choice, Events, Facts, useRecord } from "./parts.js";

const LOG_TAIL_BYTES = 50_000;
const REPLACE = { label: "Stop and replace", Form: ReplaceForm };

export function AllocationView() {
  const [id] = route.id.split("/");
  return html`<${Allocation} key=${id} id=${id} />`;
}

function Allocation({ id }) {
  const { record, error } = useRecord(
    `/v1/allocation/${encodeURIComponent(id)}`,
    {},
    fleet.allocations.get(id)?.index,
  );
  if (error) {
    return html`
      <${Blank} title="No such allocation">
        <p>It ended a while ago, or your token may not read it.</p>
      <//>
    `;
  }
  if (!record) return html`<${Blank} title="Reading the allocation…" />`;
  const allocation = toAllocation(record);
  const health = { true: "healthy", false: "unhealthy" }[record.DeploymentStatus?.Healthy];
  const { isWanted } = allocation;
  const status = join([
    capitalize(allocation.status),
    isLive(allocation) && (isWanted ? health : "stopping"),
  ]);
  const mayStop =
    isLive(allocation) && isWanted && may.inNamespace(record.Namespace, "alloc-lifecycle");
  const facts = {
    Job: html`
      <a class="link" href=${jobLink(allocation.jobKey)} aria-keyshortcuts="Escape">
        ${record.JobID}
      </a>
    `,
    Version: String(record.Job?.Version ?? ""),
    Node: html`
      <a class="link" href=${nodeLink(record.NodeID)}>
        ${record.NodeName || record.NodeID}
      </a>
    `,
    Reserves: `${number(allocation.cpu)} MHz, ${number(allocation.memory)} MiB`,
    ID: html`<code>${record.ID}</code>`,
  };
  const events = taskEvents(record);
  return html`
    <div class="stage">
      <header>
        <h1>${record.Name}</h1>
        <p class=${hasFailed(allocation) ? "is-down" : "dim"}>
          ${join([status, record.DesiredDescription], ": ")}
        </p>
      </header>
      <${Output} record=${record} />
    </div>
    <aside class="side" aria-label="Details">
      <section>
        <h2>Facts</h2>
        <${Facts} facts=${facts} />
        <${Actions} actions=${mayStop ? [REPLACE] : []} allocation=${allocation} />
      </section>
      <section>
        <h2>Task events</h2>
        ${
          events.length
            ? html`<${Events} events=${events} />`
            : html`<p class="dim">Its node has reported none.</p>`
        }
      </section>
    </aside>
  `;
}

function taskEvents(record) {
  const ofTask = ([task, state]) =>
    (state.Events ?? []).map((event) => ({
      at: event.Time / 1e6,
      what: `${task}: ${event.Type}`,
      why: event.DisplayMessage,
    }));
  return Object.entries(record.TaskStates ?? {})
    .flatMap(ofTask)
    .sort((a, b) => a.at - b.at)
    .reverse();
}

function Output({ record }) {
  if (!["read-logs", "read-fs"].some((right) => may.inNamespace(record.Namespace, right))) {
    return html`<p class="dim">Your token may not read logs.</p>`;
  }
  const tasks = Object.keys(record.AllocatedResources?.Tasks ?? {});
  const task = tasks.includes(route.params.task) ? route.params.task : tasks[0];
  const type = route.params.type === "stderr" ? "stderr" : "stdout";
  const query = {
    task,
    type,
    follow: true,
    plain: true,
    origin: "end",
    offset: LOG_TAIL_BYTES,
  };
  return html`
    <div class="choices">
      <${Choice}
        label="task"
        options=${tasks}
        value=${task}
        onChoose=${(task) => setParams({ task })}
      />
      <${Choice}
        label="log"
        options=${["stdout", "stderr"]}
        value=${type}
        onChoose=${(type) => setParams({ type })}
      />
    </div>
    <${Log}
      key=${task + type}
      label="Output"
      path="/v1/client/fs/logs/${record.ID}"
      query=${query}
      repeatsTail
    />
  `;
}

function ReplaceForm({ allocation, onClose }) {
  return html`
    <${ActionForm}
      submit="Stop ${allocation.name}"
      run=${() => write(`/v1/allocation/${allocation.id}/stop`)}
      done="${allocation.name} is being replaced."
      onClose=${onClose}
    >
      <p>It stops here, and a new one is placed where there is room.</p>
    <//>
  `;
}
