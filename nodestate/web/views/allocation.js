// An allocation: its state, what its tasks write and use, and its files.
import { bytes, capitalize, join, number } from "../format.js";
import { html, useState } from "../html.js";
import { tellAgent, write } from "../live/api.js";
import { fleet, hasFailed, isLive, toAllocation } from "../live/fleet.js";
import { may } from "../live/session.js";
import { address, jobLink, nodeLink, route, setParams } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { statusOf } from "./allocations.js";
import { Files } from "./files.js";
import { RecordHistory, useRecordHistory } from "./history.js";
import { Log } from "./log.js";
import {
  Bar,
  Blank,
  Choice,
  Events,
  Facts,
  Heading,
  Tabs,
  Unread,
  useRecord,
  useTicks,
} from "./parts.js";
import { AllocationServices } from "./services.js";

const LOG_TAIL_BYTES = 50_000;
const STATS_REREAD_MS = 3000;
const SIGNALS = ["SIGHUP", "SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGKILL"];
const RESTART = { label: "Restart", Form: RestartForm };
const SIGNAL = { label: "Signal", Form: SignalForm };
const REPLACE = { label: "Stop and replace", Form: ReplaceForm };

const tasksOf = (record) => Object.keys(record.AllocatedResources?.Tasks ?? {});

export function AllocationView() {
  const [id = ""] = route.parts;
  return html`<${Allocation} key=${id} id=${id} />`;
}

function Allocation({ id }) {
  const { record, error } = useRecord(
    `/v1/allocation/${encodeURIComponent(id)}`,
    {},
    fleet.allocations.get(id)?.index,
  );
  if (error?.status < 500) {
    return html`
      <${Blank} title="No such allocation">
        <p>It ended a while ago, or your token may not read it.</p>
        <a class="link" href=${address(["history"], { kind: "allocation", id })}>Show its history</a>
      <//>
    `;
  }
  if (!record) return html`<${Blank} title="Reading the allocation…">${error?.message}<//>`;
  const allocation = toAllocation(record);
  const mayChange =
    isLive(allocation) &&
    allocation.isWanted &&
    may.inNamespace(record.Namespace, "alloc-lifecycle");
  const isRunning = allocation.status === "running";
  const actions = mayChange ? [isRunning && RESTART, isRunning && SIGNAL, REPLACE] : [];
  const trail = [
    ["Jobs", address(["jobs"])],
    [record.JobID, jobLink(allocation.jobKey)],
  ];
  // Nomad's addresses are ID/fs/PATH, ID/TASK/fs/PATH and ID/TASK/logs.
  const [, ...words] = route.parts;
  const task = words[0] !== "fs" && tasksOf(record).includes(words[0]) ? words.shift() : "";
  const files = words[0] === "fs" && [task, ...words.slice(1)].filter(Boolean);
  const tabs = [
    ["Logs", address(["allocations", id])],
    ["Files", address(["allocations", id, "fs"])],
  ];
  let content = html`<${Output} record=${record} named=${task} />`;
  if (files) {
    content = may.inNamespace(record.Namespace, "read-fs")
      ? html`<${Files} key=${route.id} id=${record.ID} parts=${files} />`
      : html`<p class="dim">Your token may not read files.</p>`;
  }
  return html`
    <div class="stage record">
      <div class="title">
        <${Heading} trail=${trail} title=${record.Name}>
          <p class=${hasFailed(allocation) ? "is-down" : "dim"}>
            ${join([capitalize(statusOf(allocation)), record.DesiredDescription], ": ")}
          </p>
        <//>
        <${Actions} actions=${actions} record=${record} />
      </div>
      <${Tabs} tabs=${tabs} current=${files ? "Files" : "Logs"} />
      ${content}
    </div>
    <${Details} record=${record} allocation=${allocation} />
  `;
}

function Details({ record, allocation }) {
  const facts = {
    Version: join([String(record.Job?.Version ?? ""), allocation.isCanary && "canary"]),
    Node: html`
      <a class="link" href=${nodeLink(record.NodeID)}>
        ${record.NodeName || record.NodeID}
      </a>
    `,
    Reserves: `${number(allocation.cpu)} MHz, ${number(allocation.memory)} MiB`,
    ID: html`<code>${record.ID}</code>`,
  };
  const addresses = allocation.addresses.map(([label, text]) => [
    label,
    html`<code>${text}</code>`,
  ]);
  const events = taskEvents(record);
  const history = useRecordHistory(
    { kind: "allocation", id: record.ID },
    record.ModifyIndex,
  );
  return html`
    <aside class="side" aria-label="Details">
      <section>
        <h2>Facts</h2>
        <${Facts} facts=${facts} />
      </section>
      ${
        addresses.length > 0 &&
        html`
          <section>
            <h2>Addresses</h2>
            <${Facts} facts=${addresses} />
          </section>
        `
      }
      <${AllocationServices} id=${record.ID} />
      ${allocation.status === "running" && html`<${Use} allocation=${allocation} />`}
      <${RecordHistory} history=${history} />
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

function Use({ allocation }) {
  const path = `/v1/client/allocation/${allocation.id}/stats`;
  const { record, error } = useRecord(path, {}, useTicks(STATS_REREAD_MS));
  const { CpuStats: cpu, MemoryStats: memory } = record?.ResourceUsage ?? {};
  const megahertz = cpu?.TotalTicks ?? 0;
  // With cgroups v2 a driver may measure only `Usage`.
  const resident = memory?.RSS || memory?.Usage || 0;
  const gauge = (label, used, total, text) => html`
    <span class="dim">${label}</span>
    <${Bar} parts=${{ used }} total=${total} />
    <span class="right">${text}</span>
  `;
  const reserved = allocation.memory * 2 ** 20;
  const gauges = html`
    <div class="gauges">
      ${gauge("CPU", megahertz, allocation.cpu, `${number(Math.round(megahertz))} MHz`)}
      ${gauge("Memory", resident, reserved, bytes(resident))}
    </div>
  `;
  return html`
    <section>
      <h2>In use, of what it reserves</h2>
      ${record ? gauges : html`<${Unread} what="its use" error=${error} />`}
    </section>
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

function Output({ record, named }) {
  if (!may.inNamespace(record.Namespace, "read-logs", "read-fs")) {
    return html`<p class="dim">Your token may not read logs.</p>`;
  }
  const tasks = tasksOf(record);
  const task = tasks.includes(route.params.task) ? route.params.task : named || tasks[0];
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

/** Returns the chosen task, "" for all that run, and the field that chooses it. */
function useTask(record) {
  const all = "all that run";
  const [task, setTask] = useState(all);
  const tasks = tasksOf(record);
  const field = html`
    <${Choice}
      look="segments"
      label="Task"
      options=${[all, ...tasks]}
      value=${task}
      onChoose=${setTask}
    />
  `;
  return [task === all ? "" : task, tasks.length > 1 && field];
}

function RestartForm({ record, onClose }) {
  const [task, field] = useTask(record);
  const name = task || record.Name;
  return html`
    <${ActionForm}
      submit="Restart ${name}"
      run=${() => tellAgent(`/v1/client/allocation/${record.ID}/restart`, { TaskName: task })}
      done="${name} is restarted."
      onClose=${onClose}
    >
      <p>It is stopped and started again on the same node, with its files.</p>
      ${field}
    <//>
  `;
}

function SignalForm({ record, onClose }) {
  const [task, field] = useTask(record);
  const [signal, setSignal] = useState(SIGNALS[0]);
  const body = { Task: task, Signal: signal };
  return html`
    <${ActionForm}
      submit="Send ${signal} to ${task || record.Name}"
      run=${() => tellAgent(`/v1/client/allocation/${record.ID}/signal`, body)}
      done="${signal} is sent."
      onClose=${onClose}
    >
      <p>A task that does not handle the signal ends.</p>
      <${Choice}
        look="segments"
        label="Signal"
        options=${SIGNALS}
        value=${signal}
        onChoose=${setSignal}
      />
      ${field}
    <//>
  `;
}

function ReplaceForm({ record, onClose }) {
  return html`
    <${ActionForm}
      submit="Stop ${record.Name}"
      reasonHint="it hangs"
      run=${(reason) => write(`/v1/allocation/${record.ID}/stop`, undefined, { reason })}
      done="${record.Name} is being replaced."
      onClose=${onClose}
    >
      <p>It stops here, and a new one is placed where there is room.</p>
    <//>
  `;
}
