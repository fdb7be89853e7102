// An allocation: its state, what its tasks write and use, and its files.
import { bytes, capitalize, join, number } from "../format.js";
import { html, useEffect, useState } from "../html.js";
import { lazy } from "../lazy.js";
import { tellAgent } from "../live/api.js";
import {
  ALLOCATION_FIELDS,
  deploymentOf,
  fleet,
  hasFailed,
  isLive,
  toAllocation,
} from "../live/fleet.js";
import { may } from "../live/session.js";
import { address, go, jobLink, nodeLink, route } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { statusOf } from "./allocations.js";
import { AllocationChecks } from "./checks.js";
import { Files } from "./files.js";
import { RecordHistory, useRecordHistory } from "./history.js";
import { AllocationLogs } from "./logs.js";
import { useCurrentFailures } from "./overview.js";
import {
  AllocationList,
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
import { ShellButton } from "./shell-button.js";
import { AllocationFailure } from "./why.js";

const Shell = lazy(() => import("./shell.js"), "Shell", { isLarge: true });
const STATS_REREAD_MS = 3000;
const MATCHES_MAX = 20;
const SIGNALS = ["SIGHUP", "SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGKILL"];
const RESTART = { label: "Restart", Form: RestartForm };
const SIGNAL = { label: "Signal", Form: SignalForm };
const REPLACE = { label: "Stop and replace", Form: ReplaceForm };

const tasksOf = (record) => Object.keys(record.AllocatedResources?.Tasks ?? {});

export function AllocationView() {
  const id = (route.parts[0] ?? "").toLowerCase();
  const View = /^[0-9a-f][0-9a-f-]{1,34}$/.test(id) ? ShortId : Allocation;
  return html`<${View} key=${id} id=${id} />`;
}

/** Commands print the start of an ID. The address gets the whole one, if only one fits. */
function ShortId({ id }) {
  const start = id.toLowerCase();
  // The servers take only an even number of digits.
  const isOdd = start.replaceAll("-", "").length % 2;
  const { record, error } = useRecord("/v1/allocations", {
    namespace: "*",
    prefix: isOdd ? start.replace(/.-*$/, "") : start,
    ...(isOdd && { filter: `ID matches "^${start}"` }),
    fields: ALLOCATION_FIELDS,
    per_page: MATCHES_MAX,
  });
  const whole = record?.length === 1 && record[0].ID;
  useEffect(() => {
    const parts = ["allocations", whole, ...route.parts.slice(1)];
    if (whole) go(address(parts, route.params), { replace: true });
  }, [whole]);
  if (error?.status < 500 || record?.length === 0) return html`<${Missing} id=${id} />`;
  if (!record || whole) {
    return html`<${Blank} title="Reading the allocation…">${error?.message}<//>`;
  }
  return html`
    <${Blank} title="Several allocations begin with ${id}">
      <${AllocationList} allocations=${record.map(toAllocation)} noteOf=${(one) => one.id.slice(0, 13)} />
    <//>
  `;
}

function Missing({ id }) {
  return html`
    <${Blank} title="No such allocation">
      <p>It ended a while ago, or your token may not read it.</p>
      <a class="link" href=${address(["history"], { kind: "allocation", [id.length < 36 ? "q" : "id"]: id })}>Show its history</a>
    <//>
  `;
}

function Allocation({ id }) {
  const { record, error } = useRecord(
    `/v1/allocation/${encodeURIComponent(id)}`,
    {},
    fleet.allocations.get(id)?.index,
  );
  if (error?.status < 500) return html`<${Missing} id=${id} />`;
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
  const isShell = words.join("/") === "shell";
  const task = words[0] !== "fs" && tasksOf(record).includes(words[0]) ? words.shift() : "";
  const files = words[0] === "fs" && [task, ...words.slice(1)].filter(Boolean);
  const tabs = [
    ["Logs", address(["allocations", id])],
    ["Files", address(["allocations", id, "fs"])],
    ...(isShell ? [["Shell", address(["allocations", id, "shell"])]] : []),
  ];
  let content = html`<${AllocationLogs} record=${record} tasks=${tasksOf(record)} named=${task} />`;
  if (isShell) content = html`<${Shell} record=${record} />`;
  else if (files) {
    content = may.inNamespace(record.Namespace, "read-fs")
      ? html`<${Files} key=${route.id} allocation=${allocation} parts=${files} />`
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
        <${Actions} actions=${actions} record=${record}>
          ${!isShell && html`<${ShellButton} allocation=${allocation} job=${record.Job} />`}
        <//>
      </div>
      <${AllocationFailure} allocation=${allocation} />
      <${Tabs} tabs=${tabs} current=${isShell ? "Shell" : files ? "Files" : "Logs"} />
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
      <${AllocationChecks} allocation=${allocation} record=${record.Job} />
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

function endedText(record) {
  const allocation = toAllocation(record);
  const goesOn = isLive(allocation) && allocation.isWanted;
  return !goesOn && `${record.Name} has ended or was stopped meanwhile.`;
}

function RestartForm({ record, onClose }) {
  const [task, field] = useTask(record);
  const name = task || record.Name;
  return html`
    <${ActionForm}
      submit="Restart ${name}"
      obstacle=${endedText(record)}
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
      obstacle=${endedText(record)}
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

/** What takes the place of an allocation that is stopped. */
function successorText(record) {
  const key = toAllocation(record).jobKey;
  const latest = fleet.deployments.get(key);
  // A failed deployment says what is placed only while its failure matters.
  const deployment = latest?.Status === "failed" ? deploymentOf({ key }) : latest;
  const group = deployment?.TaskGroups?.[record.TaskGroup];
  const isFailed = deployment?.Status === "failed";
  if (isFailed && record.DeploymentStatus?.Canary) {
    return "It stops. As its deployment has failed, no new canary is placed.";
  }
  if (deployment?.Status === "paused" && record.DeploymentStatus?.Canary) {
    return "It stops. A new canary is placed only when its deployment is resumed.";
  }
  const isOnEachNode = record.Job?.Type.startsWith("sys");
  if (isOnEachNode && fleet.nodes.get(record.NodeID)?.isOpen === false) {
    return "It stops. A new one is placed only when its node is opened.";
  }
  const place = isOnEachNode ? "on the same node" : "where there is room";
  const text = `It stops here, and a new one is placed ${place}.`;
  // While canaries await promotion, a replacement keeps its predecessor's version.
  const keepsVersion = !group || (group.DesiredCanaries > 0 && !group.Promoted);
  if (keepsVersion || deployment.JobVersion <= record.Job?.Version) return text;
  const verdict = isFailed ? ", whose deployment has failed" : "";
  return `${text} The new one runs version ${deployment.JobVersion}${verdict}.`;
}

function ReplaceForm({ record, onClose }) {
  const isKnown = useCurrentFailures();
  const effect = successorText(record);
  const warning =
    record.ClientStatus === "unknown" &&
    "Its node is disconnected, so it may run on beside the new one until the node returns.";
  return html`
    <${ActionForm}
      submit="Stop ${record.Name}"
      consent=${isKnown ? join([effect, warning]) : null}
      obstacle=${endedText(record)}
      reasonHint="it hangs"
      run=${(reason, write) => write(`/v1/allocation/${record.ID}/stop`, undefined, { reason })}
      done="${record.Name} is stopping."
      onClose=${onClose}
    >
      <p>${effect}</p>
      ${warning && html`<p class="is-down">${warning}</p>`}
    <//>
  `;
}
