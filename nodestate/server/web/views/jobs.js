// The Jobs view: does all work have a place?
import { byName, join, number, plural, some } from "../format.js";
import { html } from "../html.js";
import { lazy } from "../lazy.js";
import { currentOrigin } from "../live/api.js";
import { deploymentNote } from "../live/deployments.js";
import {
  childrenOf,
  deploymentOf,
  listedJobs,
  typeOf,
  unplacedCount,
  workOf,
} from "../live/fleet.js";
import { pause } from "../live/servers.js";
import { may } from "../live/session.js";
import { editorLink, jobLink, route } from "../route.js";
import {
  failingText,
  Overview,
  useCurrentFailures,
  useFailingServices,
} from "./overview.js";
import { Bar, Blank, Command, Filter, filterText, Paged, Sign } from "./parts.js";

/** A shorter list needs no filter. */
const UNFILTERED_MAX = 12;

const JobPage = lazy(() => import("./job.js"), "JobPage");
const Editor = lazy(() => import("./editor.js"), "Editor");
const RowNotes = lazy(() => import("./why.js"), "RowNotes");
const hasFailures = (job) => workOf(job).troubled.length > 0;

export function JobsView() {
  // The job that is named "run" is at `run@default` and `run?namespace=default`.
  if (route.id === "run" && !route.params.namespace) return html`<${Editor} />`;
  if (!may.readJobs()) return html`<${Blank} title="Your token may not read jobs" />`;
  if (route.id) return html`<${JobPage} />`;
  const jobs = listedJobs();
  if (!jobs.length) {
    return html`<${Blank} title=${noJobs()}><${FirstJob} /><//>`;
  }
  const text = filterText();
  const found = jobs.filter((job) =>
    `${job.key} ${typeOf(job)}`.toLowerCase().includes(text),
  );
  return html`
    <div class="stage">
      <div class="headline">
        <h1>${pause()?.Title ?? headline(jobs)}</h1>
        <${RunLink} />
      </div>
      ${
        (text || jobs.length > UNFILTERED_MAX) &&
        html`<div class="tools"><${Filter} label="Filter by name, namespace or type" /></div>`
      }
      <${JobRows} jobs=${found} />
    </div>
    <${Overview} />
  `;
}

export const noJobs = () =>
  may.doAnything()
    ? "No job has been registered"
    : "There is no job that your token may list";

const RunLink = () =>
  may.runJobs() && html`<a class="button" href=${editorLink()}>Run a job</a>`;

export function FirstJob() {
  return html`
    <div><${RunLink} /></div>
    <p class="dim">On the command line, write an example and run it:</p>
    <${Command} text="nodestate job init example.nomad.hcl" />
    <${Command} text="nodestate job run -address ${currentOrigin()} example.nomad.hcl" />
  `;
}

function headline(jobs) {
  const [waiting, failing] = [jobs.filter(unplacedCount), jobs.filter(hasFailures)];
  const have = (troubled) =>
    `${some(troubled.map((job) => job.name))} ${troubled.length === 1 ? "has" : "have"}`;
  if (waiting.length) return `${have(waiting)} work without a place`;
  if (failing.length) return `${have(failing)} failing allocations`;
  return `All work of ${plural(jobs.length, "job")} has a place`;
}

/** Jobs in trouble come first, stopped ones last. */
export function JobRows({ jobs }) {
  useCurrentFailures();
  const failing = useFailingServices("*");
  const all = jobs.toSorted((a, b) => a.isStopped - b.isStopped || byName(a, b));
  const ordered = new Set([
    ...all.filter(unplacedCount),
    ...all.filter(hasFailures),
    ...all.filter((job) => failing.has(job.key)),
    ...all,
  ]);
  const row = (job) =>
    html`<${JobRow} key=${job.key} job=${job} failing=${failing.get(job.key)} />`;
  return html`
    <div class="rows jobs">
      <${Paged} items=${[...ordered]} step=${100} row=${row} />
      ${!jobs.length && html`<p class="dim">No job matches this filter.</p>`}
    </div>
  `;
}

function JobRow({ job, failing }) {
  const work = workOf(job);
  const { starting, unknown, failed, complete, troubled, outgoing = 0, doubled = 0 } = work;
  const { canaries = 0, runningCanaries = 0 } = work;
  const unplaced = unplacedCount(job);
  // An outgoing allocation and its copy are one instance, and a canary is not one yet.
  const running = work.running - doubled - runningCanaries;
  const live = work.running + starting + unknown;
  const wanted = Math.max(running, live + unplaced + failed - outgoing - canaries);
  const restarting = troubled.filter((one) => one.status === "pending").length;
  const note =
    (unplaced && `${number(unplaced)} without a place`) ||
    deploymentNote(deploymentOf(job)) ||
    join([
      job.spawns && plural(childrenOf(job).length, "child", "children"),
      failed && (job.spawns ? "the latest failed" : `${number(failed)} failed`),
      restarting && `${number(restarting)} restarting`,
      starting > restarting && `${number(starting - restarting)} starting`,
      unknown && `${number(unknown)} unknown`,
      outgoing && `${number(outgoing)} moving`,
    ]);
  let state = complete ? `${number(complete)} complete` : "nothing runs";
  if (!may.inNamespace(job.namespace, "read-job")) state = "no right to read";
  else if (wanted) state = `${number(running)} of ${number(wanted)} run`;
  else if (job.isStopped) state = "stopped";
  const isBroken = unplaced > 0 || troubled.length > 0 || Boolean(failing);
  // The bar fills with what runs or is about to.
  const parts = { running, moving: Math.min(starting - restarting, wanted - running) };
  return html`
    <a href=${jobLink(job.key)}>
      <${Sign} of=${isBroken ? "down" : "ready"} />
      <strong class="cut">${job.name}</strong>
      <span class="dim cut optional">
        ${join([typeOf(job), job.namespace !== "default" && job.namespace, note], " · ")}
      </span>
      ${wanted ? html`<${Bar} parts=${parts} total=${wanted} />` : html`<span />`}
      <span class="${isBroken ? "is-down" : "dim"} right">${state}</span>
      ${(isBroken || job.spawns === "periodic") && html`<${RowNotes} job=${job} note=${failing && failingText(failing)} />`}
    </a>
  `;
}
