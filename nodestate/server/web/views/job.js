// A job's page: its frame, its facts, and what changes the job as a whole.
import { capitalize, join, number, plural, shortId, when } from "../format.js";
import { html, useMemo } from "../html.js";
import { lazy } from "../lazy.js";
import { CURRENT, read } from "../live/api.js";
import {
  allocationsOf,
  childrenOf,
  deploymentOf,
  failuresOf,
  fleet,
  isLive,
  isOfCurrentVersion,
  typeOf,
  unplacedCount,
  whyUnplaced,
  workOf,
} from "../live/fleet.js";
import { JOB_CHANGED } from "../live/jobfiles.js";
import { may } from "../live/session.js";
import { groupNodes } from "../map/layout.js";
import { FleetMap } from "../map/map.js";
import { address, go, jobLink, nodeLink, route, splitKey } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { Allocations } from "./allocations.js";
import { JobChecks } from "./checks.js";
import { Children, DispatchForm, LaunchForm } from "./children.js";
import { Deployment } from "./deployment.js";
import { RecordHistory, useRecordHistory } from "./history.js";
import { Blank, Facts, Heading, Paged, Sign, Tabs, Unread, useRecord } from "./parts.js";
import { failingText, useCurrentFailures, useFailingServices } from "./overview.js";
import { isFinishedChild, ScaleForm, StartForm } from "./rollout.js";
import { JobServices } from "./services.js";
import { actionsOf, hasShell, ShellButton, shellTasks } from "./shell-button.js";
import { Table } from "./table.js";
import { Definition, EditButton, mayEdit, Versions } from "./versions.js";
import { Failures } from "./why.js";

const EVALUATIONS_MAX = 200;
const SCALE = { label: "Scale", Form: ScaleForm };
const STOP = { label: "Stop", Form: StopForm };
const START = { label: "Start", Form: StartForm };
const PURGE = { label: "Purge", Form: PurgeForm };
const LAUNCH = { label: "Launch now", Form: LaunchForm };
const DISPATCH = { label: "Dispatch", Form: DispatchForm };
/** By the last word of the address. Nomad's other words lead to the first. */
const TABS = new Map([
  ["", Summary],
  ["definition", Definition],
  ["versions", Versions],
  ["evaluations", Evaluations],
  ["services", JobServices],
  ["logs", lazy(() => import("./logs.js"), "JobLogs")],
]);

/** The job that the address names, and the word after it. A name may have slashes. */
function findJob() {
  const find = (id) =>
    fleet.jobs.get(id) ?? fleet.jobs.get(`${id}@${route.params.namespace ?? "default"}`);
  const whole = find(route.id);
  if (whole) return [whole, ""];
  const word = route.parts.at(-1);
  // `backup/periodic-17` is a child that is gone, and no part of the page of `backup`.
  if (/^(periodic|dispatch)-/.test(word)) return [];
  const tab = word === "deployments" ? "versions" : word;
  return [find(route.parts.slice(0, -1).join("/")), TABS.has(tab) ? tab : ""];
}

export function JobPage() {
  const [job, tab] = findJob();
  const namespace = job?.namespace ?? splitKey(route.parts[0])[1];
  if (job && may.inNamespace(namespace, "read-job")) {
    return html`<${Job} key=${job.key} job=${job} tab=${tab} />`;
  }
  const missing = ["read", "list"].find(
    (verb) => !may.inNamespace(namespace, verb === "read" ? "read-job" : "list-jobs"),
  );
  const title = missing
    ? `Your token may not ${missing} jobs in ${namespace}`
    : "No such job";
  return html`
    <${Blank} title=${title}>
      ${!missing && html`<p>It was purged, or the address is wrong.</p>`}
      <a class="link" href=${address(["jobs"])}>Show the jobs</a>
    <//>
  `;
}

/** `job` is the page's short record with its `path` in the API, `record` the whole job. */
function Job({ job: short, tab }) {
  const job = { ...short, path: `/v1/job/${encodeURIComponent(short.name)}` };
  const { record, error } = useRecord(job.path, { namespace: job.namespace }, job.index);
  useCurrentFailures();
  const parent = fleet.jobs.get(job.parentKey);
  const trail = [
    ["Jobs", address(["jobs"])],
    ...(parent ? [[parent.name, jobLink(parent.key)]] : []),
  ];
  const titleOf = (word) => capitalize(word || "overview");
  const words = [...TABS.keys()].slice(0, job.spawns ? 3 : undefined);
  const Part = TABS.get(tab);
  const mayChange = (...rights) =>
    !job.isStopped && !isFinishedChild(job) && may.inNamespace(job.namespace, ...rights);
  const isScalable = !job.spawns && !job.type.startsWith("sys");
  // A start is tied to the record, which is read a moment after the event.
  const mayIfEnded = (right) =>
    (record?.Stop || isFinishedChild(job)) && may.inNamespace(job.namespace, right);
  const actions = [
    !job.parentKey && mayIfEnded("register-job") && START,
    mayIfEnded("purge-job") && PURGE,
    job.spawns === "parameterized" && mayChange("dispatch-job") && DISPATCH,
    job.spawns === "periodic" &&
      mayChange("dispatch-job", "submit-job", "force-periodic-job") &&
      LAUNCH,
    isScalable && mayChange("scale-job", "submit-job") && SCALE,
    mayChange("submit-job", "deregister-job") && STOP,
  ];
  const isReadOnly = !mayEdit(job) && !actions.some(Boolean);
  return html`
    <div class="stage record">
      <div class="title">
        <${Heading} trail=${trail} title=${job.name}>
          <p class="dim">${sentence(job)}</p>
        <//>
        ${record && html`<${Actions} actions=${actions} job=${job} record=${record}><${EditButton} job=${job} /><//>`}
        ${isReadOnly && html`<p class="dim">Your token may not change this job.</p>`}
      </div>
      <${Tabs}
        tabs=${words.map((word) => [titleOf(word), jobLink(job.key, word)])}
        current=${titleOf(tab)}
      />
      ${
        record
          ? html`<${Part} job=${job} record=${record} />`
          : html`<${Unread} what="this job" error=${error} />`
      }
    </div>
    <aside class="side" aria-label="Details">
      ${record && html`<${JobFacts} job=${job} record=${record} />`}
      ${may.readNodes() && html`<${Placement} job=${job} />`}
      ${record && html`<${JobHistory} job=${job} record=${record} />`}
    </aside>
  `;
}

/** The allocations that were told to stop, and whose nodes have not reported their end. */
const endingOf = (job) =>
  allocationsOf(job.key).filter((one) => !one.isWanted && isLive(one));

/** Whether an allocation may run on a node that the servers cannot tell anything. */
function isOutOfReach(allocation) {
  const { status, nodeId } = allocation;
  const nodeStatus = fleet.nodes.get(nodeId)?.status;
  if (status === "lost") return nodeStatus !== "ready";
  return status === "unknown" || (isLive(allocation) && nodeStatus === "disconnected");
}

function outOfReachText(job) {
  const count = allocationsOf(job.key).filter(isOutOfReach).length;
  return (
    count > 0 &&
    `${plural(count, "allocation")} may run on: a node that is cut off is told only when it returns.`
  );
}

function sentence(job) {
  const { running, starting, unknown, failed, complete, troubled } = workOf(job);
  const restarting = troubled.filter((one) => one.status === "pending").length;
  const unplaced = unplacedCount(job);
  const ending = job.isStopped && endingOf(job).length;
  const counts = join([
    running && plural(running, "allocation runs", "allocations run"),
    starting > restarting && `${number(starting - restarting)} starting`,
    restarting && `${number(restarting)} restarting`,
    unknown && `${number(unknown)} unknown`,
    ending && `${number(ending)} told to stop`,
    unplaced && `${number(unplaced)} without a place`,
    failed && (job.spawns ? "the latest child failed" : `${number(failed)} failed`),
    complete && `${number(complete)} complete`,
  ]);
  const warning = job.isStopped && outOfReachText(job);
  const text = counts ? `${capitalize(counts)}.` : !warning && "Nothing of it runs.";
  return join([job.isStopped && "Stopped.", text, warning], " ");
}

function Summary({ job, record }) {
  const deployment = deploymentOf(job);
  const failing = useFailingServices(job.namespace).get(job.key);
  return html`
    ${failing && html`<a class="notice grave link" href=${jobLink(job.key, "services")}>${failingText(failing)}</a>`}
    ${record.UI && html`<${About} ui=${record.UI} />`}
    <${Failures} job=${job} />
    ${unplacedCount(job) > 0 && html`<${Unplaced} job=${job} record=${record} />`}
    ${deployment && html`<${Deployment} key=${deployment.ID} deployment=${deployment} />`}
    <${TaskActions} job=${job} record=${record} />
    <${JobChecks} job=${job} record=${record} />
    <${job.spawns ? Children : Allocations} job=${job} record=${record} />
  `;
}

/** What the job's author has written. Any other address than a web page's stays text. */
function About({ ui: { Description: description, Links: links } }) {
  const link = ({ Label: label, URL: url }) =>
    /^https?:\/\//i.test(url)
      ? html`<a class="link" href=${url} title=${url} target="_blank" rel="noopener noreferrer">${label || url}</a>`
      : html`<span class="dim">${join([label, url], ": ")}</span>`;
  return html`
    <div class="about">
      ${description && html`<p>${description}</p>`}
      ${links?.length > 0 && html`<div>${links.map(link)}</div>`}
    </div>
  `;
}

function TaskActions({ job, record }) {
  const actions = actionsOf(record);
  if (!actions.length) return null;
  function button(action) {
    // An allocation of another version may have another command than the one shown.
    const fits = (one) =>
      one.group === action.group && one.version === record.Version && hasShell(one, record);
    const allocation = allocationsOf(job.key).find(fits);
    if (!allocation || !action.name) return null;
    if (!shellTasks(record, action.group).includes(action.task)) return null;
    return html`<${ShellButton} allocation=${allocation} job=${record} action=${action} look="link" />`;
  }
  const columns = [
    { title: "Action", cell: (one) => one.name },
    { title: "Task", look: "dim optional", cell: (one) => `${one.group}.${one.task}` },
    { title: "Command", look: "prose", cell: (one) => html`<code>${one.line}</code>` },
    actions.some(button) && { title: "Run", look: "right", cell: button },
  ];
  return html`<${Table} label="Actions" columns=${columns} rows=${actions} keyOf=${(one) => one.key} />`;
}

function Unplaced({ job, record }) {
  const failures = Object.entries(failuresOf(job));
  const count = plural(unplacedCount(job), "allocation has", "allocations have");
  const reasons = ([group, metrics]) => [
    group,
    whyUnplaced(metrics, record, group).map((reason) => html`<p>${reason}</p>`),
  ];
  return html`
    <section class="box">
      <h2 class="is-down">${count} no place</h2>
      ${
        failures.length
          ? html`<${Facts} facts=${failures.map(reasons)} />`
          : html`<p class="dim">Waiting for the scheduler.</p>`
      }
    </section>
  `;
}

function Evaluations({ job, record: current }) {
  const query = {
    namespace: job.namespace,
    job: job.name,
    reverse: true,
    per_page: EVALUATIONS_MAX,
  };
  const { record, error } = useRecord("/v1/evaluations", query, job.evaluatedIndex);
  if (!record) return html`<${Unread} what="its evaluations" error=${error} />`;
  const jobOf = (one) => (isOfCurrentVersion(job, one) ? current : null);
  const outcome = (one) =>
    Object.entries(one.FailedTGAllocs ?? {}).map(
      ([group, metrics]) =>
        html`<p class="is-down">${group}: ${whyUnplaced(metrics, jobOf(one), group)[0]}</p>`,
    );
  const columns = [
    { title: "Time", cell: (one) => html`<time>${when(one.CreateTime / 1e6)}</time>` },
    { title: "Cause", look: "prose", cell: (one) => one.TriggeredBy },
    { title: "Status", cell: (one) => one.Status },
    {
      title: "Note",
      look: "prose dim",
      cell: (one) => (outcome(one).length ? outcome(one) : one.StatusDescription),
    },
    {
      title: "ID",
      look: "dim optional",
      cell: (one) => html`<code>${shortId(one.ID)}</code>`,
    },
  ];
  return html`
    <${Table}
      label="Evaluations"
      columns=${columns}
      rows=${record}
      keyOf=${(one) => one.ID}
      empty="The servers keep no evaluation of this job."
    />
  `;
}

function JobFacts({ job, record }) {
  const { Periodic: periodic, ParameterizedJob: parameters } = record;
  const specs = periodic?.Specs?.length ? periodic.Specs : [periodic?.Spec];
  const deployment = fleet.deployments.get(job.key);
  const facts = {
    Type: typeOf(job),
    Schedule: periodic && specs.map((spec) => html`<p><code>${spec}</code></p>`),
    "Time zone": periodic && (periodic.TimeZone || "UTC"),
    Overlap: periodic?.ProhibitOverlap && "prohibited",
    Payload: job.spawns === "parameterized" && parameters?.Payload,
    Version: join([String(record.Version), record.Stable && "stable"]),
    Submitted: when(job.submittedAt),
    Deployment: deployment && `${deployment.Status}, of version ${deployment.JobVersion}`,
    Namespace: job.namespace,
    Datacenters: join(record.Datacenters ?? []),
    Pool: record.NodePool,
    Priority: record.Priority,
    Variables:
      may.withVariables("list") &&
      !job.parentKey &&
      html`
        <a class="link" href=${address(["variables"], { q: `nomad/jobs/${job.name}` })}>
          nomad/jobs/${job.name}
        </a>
      `,
  };
  return html`
    <section>
      <h2>Facts</h2>
      <${Facts} facts=${facts} />
    </section>
    ${
      Object.keys(record.Meta ?? {}).length > 0 &&
      html`
        <section>
          <h2>Meta</h2>
          <${Facts} facts=${record.Meta} />
        </section>
      `
    }
  `;
}

function JobHistory({ job: { name, namespace, key, index }, record }) {
  // Deployments go by the job's ID, and the job by its `Name`, which is mostly the same.
  const params =
    record.Name === name ? { kind: "job,deployment", name } : { kind: "job", id: name };
  const version = [index, fleet.deployments.get(key)?.ModifyIndex].join();
  return html`<${RecordHistory} history=${useRecordHistory({ ...params, namespace }, version)} />`;
}

function Placement({ job }) {
  const nodes = useMemo(
    () => [...fleet.nodes.values()].filter((node) => !node.isExternal),
    [fleet.layoutVersion],
  );
  const groups = useMemo(() => groupNodes(nodes, "datacenter"), [nodes]);
  const nodeIds = useMemo(() => {
    const allocations = [job, ...childrenOf(job)].flatMap(({ key }) => allocationsOf(key));
    return new Set(allocations.filter(isLive).map((allocation) => allocation.nodeId));
  }, [workOf(job)]);
  if (!nodeIds.size) return null;
  const lookOf = (node) => ({
    state: nodeIds.has(node.id) ? "lit" : "ready",
    realState: node.state,
    share: 0,
  });
  const headOf = (group) => html`
    <strong class="cut">${group.name}</strong>
    <span class="size">
      ${number(group.nodes.filter((node) => nodeIds.has(node.id)).length)}
    </span>
  `;
  const draining = [...nodeIds]
    .map((id) => fleet.nodes.get(id))
    .filter((node) => node?.state === "draining");
  const drainRow = (node) => html`
    <a class="line" href=${nodeLink(node.id)}>
      <${Sign} of="draining" />
      ${node.name} is draining
    </a>
  `;
  const height = Math.min(360, 56 + 7 * Math.sqrt(nodes.length));
  return html`
    <section>
      <h2>Runs on ${plural(nodeIds.size, "node")}</h2>
      <div class="minimap" style=${{ height }}>
        <${FleetMap}
          groups=${groups}
          lookOf=${lookOf}
          headOf=${headOf}
          tileWidthMax=${28}
        />
      </div>
      <${Paged} items=${draining} step=${5} row=${drainRow} />
    </section>
  `;
}

function StopForm({ job, record, onClose }) {
  const reached = allocationsOf(job.key).filter(
    (one) => one.isWanted && isLive(one) && !isOutOfReach(one),
  );
  const effect = job.spawns
    ? "It makes no more children. Those that exist go on."
    : `${plural(reached.length, "allocation")} will be stopped.`;
  const warning = outOfReachText(job);
  const options = { method: "DELETE", query: { namespace: job.namespace } };
  const obstacle =
    (record.Stop && `${job.name} was stopped meanwhile.`) ||
    (isFinishedChild(job) && `${job.name} has finished meanwhile.`);
  return html`
    <${ActionForm}
      submit="Stop ${job.name}"
      consent=${join([String(record.JobModifyIndex), warning])}
      obstacle=${obstacle}
      reasonHint="replaced by the new shop"
      run=${(reason, write) => write(job.path, undefined, { ...options, reason })}
      done="${job.name} is stopping."
      onClose=${onClose}
    >
      <p>${effect} ${!job.parentKey && "It can be started again."}</p>
      ${warning && html`<p class="is-down">${warning}</p>`}
    <//>
  `;
}

function PurgeForm({ job, record, onClose }) {
  const warning = outOfReachText(job);
  const query = { namespace: job.namespace };
  async function purge(reason, write) {
    const { pathname } = location;
    // A purge takes no index, so look once more.
    const current = await read(job.path, { ...query, ...CURRENT });
    if (current.JobModifyIndex !== record.JobModifyIndex) throw new Error(JOB_CHANGED);
    const options = { method: "DELETE", query: { ...query, purge: true }, reason };
    await write(job.path, undefined, options);
    // Go by the address: the job's event may have come first, and removed the job.
    if (location.pathname === pathname) go(address(["jobs"]));
  }
  return html`
    <${ActionForm}
      submit="Purge ${job.name}"
      consent=${join([String(record.JobModifyIndex), warning])}
      obstacle=${!record.Stop && !isFinishedChild(job) && `${job.name} was started meanwhile.`}
      reasonHint="no longer needed"
      run=${purge}
      done="${job.name} is purged."
      onClose=${onClose}
    >
      <p>The job is deleted with all its versions and their files. This cannot be undone.</p>
      ${warning && html`<p class="is-down">${warning}</p>`}
    <//>
  `;
}
