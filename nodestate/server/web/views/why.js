// Why work is broken: the event that failed, and what the task last wrote to stderr.
import { join, moment, number, plural, span, when } from "../format.js";
import { html } from "../html.js";
import { useStyle } from "../lazy.js";
import { unplacedCount, workOf } from "../live/fleet.js";
import { whyUnread } from "../live/logs.js";
import { may } from "../live/session.js";
import { address, allocationLink, splitKey } from "../route.js";
import { askAgent, askServers, useDetails, useInSight, usePolled } from "./asking.js";
import { UnplacedReason } from "./parts.js";

useStyle("why");

/** Of a job's newest troubled allocations, so many are read for their causes. */
const READ_MAX = 20;
const CAUSES_MAX = 3;
const BOX_TAIL = { lines: 10, bytes: 8192 };
const ROW_TAIL = { lines: 3, bytes: 1024 };
const STDERR_REREAD_MS = 10_000;
const LAUNCH_REREAD_MS = 10_000;
const TERMINAL_CODES = /\x1b\[[0-9;?]*[A-Za-z]/g;
/** A progress bar ends its lines with a carriage return alone. */
const LINE_END = /\r*\n|\r/;
/** After other failures the task has not run, and its log is empty or of an earlier run. */
const AFTER_RUNNING = ["Terminated", "Restart Signaled", "Alloc Unhealthy"];

/** As `job status` says it; "" if nothing fails, or the tasks are not read yet. */
export function causeOf({ failure, status, isWanted, isCutShort }) {
  if (status === "timed out") return "It ran over its max_run_duration.";
  if (isCutShort) return "It was stopped before its work was done.";
  // What is stopped while it waits for a restart has not failed.
  if (!failure || !(status === "failed" || (isWanted && status !== "lost"))) return "";
  return `Task "${failure.task}": ${failure.text}`;
}

const causeOrNone = (allocation) =>
  causeOf(allocation) ||
  (allocation.addresses ? "Its node has reported no cause." : "Reading the cause…");

const mayReadStderr = ({ failure, jobKey }) =>
  AFTER_RUNNING.includes(failure?.type) &&
  may.inNamespace(splitKey(jobKey)[1], "read-logs", "read-fs");

/** Returns `{value, error}`: the last lines, with "…" where the first one is cut. */
function useStderr(allocation, tail, isWanted = true) {
  const { id, nodeId, failure } = allocation;
  async function load(signal) {
    const query = { task: failure.task, type: "stderr", plain: true };
    const end = { ...query, origin: "end", offset: tail.bytes };
    const path = `/v1/client/fs/logs/${id}`;
    const text = await askAgent(signal, nodeId, path, end, { isText: true });
    const lines = text.replace(TERMINAL_CODES, "").trimEnd().split(LINE_END);
    const isCut = new Blob([text]).size >= tail.bytes && lines.length <= tail.lines;
    return (isCut ? "…" : "") + lines.slice(-tail.lines).join("\n");
  }
  const isRead = isWanted && mayReadStderr(allocation);
  const result = usePolled(isRead && load, failure?.at, STDERR_REREAD_MS);
  return mayReadStderr(allocation) ? result : {};
}

const keyOf = ({ id, failure }) => `${id}/${failure?.task}`;

/** The box on a job's page. Allocations that fail alike are told once. */
export function Failures({ job }) {
  const { troubled } = workOf(job);
  useDetails(troubled.slice(0, READ_MAX));
  if (!troubled.length) return null;
  const known = troubled.filter((one, position) => position < 1 || causeOf(one));
  const alike = [...Map.groupBy(known, (one) => `${one.group}/${causeOf(one)}`).values()];
  const title = job.spawns
    ? "The latest child fails"
    : plural(troubled.length, "allocation fails", "allocations fail");
  const failure = ([one, ...others]) => html`
    <div key=${keyOf(one)} class="failure">
      <${Failure} allocation=${one} alikeCount=${others.length} isNamed />
    </div>
  `;
  const left = alike.length - CAUSES_MAX;
  return html`
    <section class="box" aria-label="Why it fails">
      <h2 class="is-down">${title}</h2>
      ${alike.slice(0, CAUSES_MAX).map(failure)}
      ${left > 0 && html`<p class="dim">And ${plural(left, "other cause")}.</p>`}
    </section>
  `;
}

/** The box on an allocation's page, which has the whole log below it. */
export function AllocationFailure({ allocation }) {
  if (!causeOf(allocation)) return null;
  return html`
    <section key=${keyOf(allocation)} class="box failure" aria-label="Why it fails">
      <${Failure} allocation=${allocation} />
    </section>
  `;
}

function Failure({ allocation, alikeCount, isNamed }) {
  const { id, name, nodeName, failure } = allocation;
  const facts = [
    isNamed && ` on ${nodeName}`,
    failure?.at > 0 && `at ${moment(failure.at)}`,
    failure?.restarts > 0 && plural(failure.restarts, "restart"),
    alikeCount && `${number(alikeCount)} more like it`,
  ];
  return html`
    <p class="cause">${causeOrNone(allocation)}</p>
    <p class="dim">
      ${isNamed && html`<a class="link" href=${allocationLink(id)}>${name}</a>`}
      ${join(facts, " · ")}
    </p>
    ${AFTER_RUNNING.includes(failure?.type) && html`<${Stderr} allocation=${allocation} />`}
  `;
}

function Stderr({ allocation }) {
  const { value: text, error } = useStderr(allocation, BOX_TAIL);
  const note = (words) => html`<p class="dim">${words}</p>`;
  const logLink = (type, words) => {
    const params = { task: allocation.failure.task, type };
    const href = address(["allocations", allocation.id], params);
    return html`<a class="link" href=${href}>${words}</a>`;
  };
  if (!mayReadStderr(allocation)) return note("Your token may not read logs.");
  if (error)
    return note(`Its stderr cannot be read. ${whyUnread(allocation, error.message)}`);
  if (text === undefined) return note("Reading stderr…");
  if (!text) return note(html`Nothing on stderr. ${logLink("stdout", "Show stdout")}`);
  return html`
    <samp class="tail">${text}</samp>
    <p class="dim">${logLink("stderr", "All of stderr")}</p>
  `;
}

/** What a row of the list of jobs says below its first line. It reads only while in sight. */
export function RowNotes({ job, note }) {
  const [element, isInSight] = useInSight();
  const [first] = workOf(job).troubled;
  useDetails([isInSight && first]);
  const isLaunching = job.spawns === "periodic" && !job.isStopped;
  return html`
    <div class="notes" ref=${element}>
      ${unplacedCount(job) > 0 && html`<p>No place: <${UnplacedReason} job=${job} /></p>`}
      ${first && html`<${RowFailure} key=${keyOf(first)} allocation=${first} isInSight=${isInSight} />`}
      ${note && html`<p>${note}</p>`}
      ${isLaunching && html`<p class="dim"><${NextLaunch} job=${job} isWanted=${isInSight} /></p>`}
    </div>
  `;
}

function RowFailure({ allocation, isInSight }) {
  const { value: text } = useStderr(allocation, ROW_TAIL, isInSight);
  return html`
    <p>${causeOrNone(allocation)}</p>
    ${text && html`<samp class="tail">${text}</samp>`}
  `;
}

export function NextLaunch({ job, isWanted = true }) {
  const path = `/v1/launch/${encodeURIComponent(job.name)}`;
  const load = (signal) => askServers(signal, path, { namespace: job.namespace });
  const mayRead = may.inNamespace(job.namespace, "read-job");
  const { value, error } = usePolled(
    isWanted && mayRead && load,
    job.index,
    LAUNCH_REREAD_MS,
  );
  if (!value) return `Next launch: ${error || !mayRead ? "unknown" : "…"}`;
  const at = Date.parse(value.NextLaunch);
  if (!(at > 0)) return join(["No next launch", value.Reason], ": ");
  return `Next launch in ${span(at - Date.now())}, ${when(at)} your time`;
}
