// Periodic and parameterized jobs: their children, and making another.
import { bytes, plural, when } from "../format.js";
import { html, useEffect, useState } from "../html.js";
import { childrenOf, newestFirst, unplacedCount, workOf } from "../live/fleet.js";
import { jobLink } from "../route.js";
import { ActionForm } from "./actions.js";
import { useDetails } from "./asking.js";
import { Filter, filterText, UnplacedReason } from "./parts.js";
import { nameColumn, Table } from "./table.js";
import { causeOf, NextLaunch } from "./why.js";

const PAYLOAD_BYTES_MAX = 16 << 10;

function stateOf(child) {
  const { failed, running, starting, complete, troubled } = workOf(child);
  if (unplacedCount(child)) return "no place";
  if (child.isStopped) return "stopped";
  if (failed) return "failed";
  if (troubled.length) return "restarting";
  if (child.status !== "dead") return starting && !running ? "starting" : child.status;
  // The page may have forgotten the allocations of a child that ended long ago.
  return complete ? "complete" : "ended";
}

function Outcome({ child }) {
  const [troubled] = workOf(child).troubled;
  useDetails([troubled]);
  const cause = unplacedCount(child)
    ? html`<${UnplacedReason} job=${child} />`
    : troubled && causeOf(troubled);
  const isBad = troubled || unplacedCount(child);
  return html`
    <span class="status ${isBad ? "is-down" : "dim"}">${stateOf(child)}</span>
    ${cause && html`<p class="dim">${cause}</p>`}
  `;
}

export function Children({ job }) {
  const text = filterText();
  const children = childrenOf(job);
  const nameOf = (child) => child.name.replace(`${job.name}/`, "");
  const columns = [
    { ...nameColumn((child) => jobLink(child.key), nameOf), title: "Child" },
    {
      title: "State",
      look: "prose",
      value: stateOf,
      cell: (child) => html`<${Outcome} child=${child} />`,
    },
    {
      title: "Submitted",
      look: "dim right",
      value: (child) => child.submittedAt,
      cell: (child) => when(child.submittedAt),
    },
  ];
  const matches = (child) => `${child.name} ${stateOf(child)}`.toLowerCase().includes(text);
  return html`
    ${job.spawns === "periodic" && html`<p><${NextLaunch} job=${job} /></p>`}
    <div class="tools">
      <h2>${plural(children.length, "child", "children")}</h2>
      <${Filter} label="Filter by name or state" />
    </div>
    <${Table}
      label="Children"
      columns=${columns}
      rows=${text ? children.filter(matches) : children}
      keyOf=${(child) => child.key}
      order=${newestFirst}
      empty=${text ? "No child matches this filter." : "The servers keep no child of this job."}
    />
  `;
}

export function LaunchForm({ job, record, onClose }) {
  const options = { query: { namespace: job.namespace } };
  const obstacle =
    (record.Stop && `${job.name} was stopped meanwhile.`) ||
    (!record.Periodic?.Enabled &&
      `${job.name} has no enabled schedule, so it cannot be launched.`);
  return html`
    <${ActionForm}
      submit="Launch ${job.name}"
      consent=${String(record.JobModifyIndex)}
      obstacle=${obstacle}
      reasonHint="last night's run failed"
      run=${(reason, write) => write(`${job.path}/periodic/force`, undefined, { ...options, reason })}
      done="${job.name} is launched."
      onClose=${onClose}
    >
      <p>A child of version ${record.Version} starts now, even if another still runs. The schedule stays as it is.</p>
    <//>
  `;
}

export function DispatchForm({ job, record, onClose }) {
  const {
    Payload: rule,
    MetaRequired: required,
    MetaOptional: optional,
  } = record.ParameterizedJob ?? {};
  const [meta] = useState(new Map());
  const [text, setText] = useState("");
  const [file, setFile] = useState();
  // The field of the file is empty when it comes back.
  useEffect(() => setFile(), [rule === "forbidden"]);
  const obstacle =
    (record.Stop && `${job.name} was stopped meanwhile.`) ||
    (!record.ParameterizedJob && `${job.name} is no longer parameterized.`);

  async function dispatch(_reason, write) {
    // The job may have changed since the user typed: send only the fields that are shown.
    const payload = rule === "forbidden" ? new Blob() : (file ?? new Blob([text]));
    const keys = [...(required ?? []), ...(optional ?? [])].filter((key) => meta.get(key));
    if (payload.size > PAYLOAD_BYTES_MAX) {
      throw new Error(
        `The payload has ${bytes(payload.size)}; at most ${bytes(PAYLOAD_BYTES_MAX)} are allowed.`,
      );
    }
    const content = new Uint8Array(await payload.arrayBuffer());
    const body = {
      Meta: Object.fromEntries(keys.map((key) => [key, meta.get(key)])),
      Payload: btoa(String.fromCharCode(...content)),
    };
    await write(`${job.path}/dispatch`, body, { query: { namespace: job.namespace } });
  }
  const field = (key, isRequired) => html`
    <label key=${key}>
      ${key}${isRequired ? "" : " (optional)"}
      <input
        required=${isRequired}
        value=${meta.get(key) ?? ""}
        placeholder=${isRequired ? null : record.Meta?.[key]}
        onInput=${(event) => meta.set(key, event.target.value)}
      />
    </label>
  `;
  const payloadFields = html`
    <label>
      Payload${rule === "required" ? "" : " (optional)"}
      <textarea
        rows="4"
        spellcheck=${false}
        required=${rule === "required"}
        disabled=${Boolean(file)}
        value=${text}
        onInput=${(event) => setText(event.target.value)}
      />
    </label>
    <label>
      Or a file
      <input type="file" onChange=${(event) => setFile(event.target.files[0])} />
    </label>
    <p class="dim">Whoever may read the job sees the payload.</p>
  `;
  return html`
    <${ActionForm}
      submit="Dispatch ${job.name}"
      consent=${String(record.JobModifyIndex)}
      obstacle=${obstacle}
      run=${dispatch}
      done="${job.name} is dispatched."
      onClose=${onClose}
    >
      <p>A child of version ${record.Version} starts now.</p>
      ${(required ?? []).map((key) => field(key, true))}
      ${(optional ?? []).map((key) => field(key, false))}
      ${rule !== "forbidden" && payloadFields}
    <//>
  `;
}
