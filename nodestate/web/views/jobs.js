// The Jobs view: does all work have a place, and where does it run?
import { byName, join, number, plural, some } from "../format.js";
import { html, useMemo } from "../html.js";
import { currentOrigin, write } from "../live/api.js";
import {
  allocationsOf,
  failedCount,
  fleet,
  isLive,
  unplacedCount,
  unplacedReason,
} from "../live/fleet.js";
import { may } from "../live/session.js";
import { groupNodes } from "../map/layout.js";
import { FleetMap } from "../map/map.js";
import { jobLink, link, nodeLink, route } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { Deployment, deploymentNote } from "./deployment.js";
import { Overview } from "./overview.js";
import { AllocationList, Bar, Blank, Command, Paged, Panel, Sign } from "./parts.js";

const STOP = { label: "Stop", Form: StopForm };

export function JobsView() {
  if (!may.readJobs()) return html`<${Blank} title="Your token may not read jobs" />`;
  if (!fleet.jobs.size) {
    return html`
      <${Blank} title="No job has been registered">
        <p>Write an example, and run it:</p>
        <${Command} text="nodestate job init" />
        <${Command} text="nodestate job run -address ${currentOrigin()} example.json" />
      <//>
    `;
  }
  // Nomad's commands link to both `web@default` and `web?namespace=default`.
  const job =
    fleet.jobs.get(route.id) ??
    fleet.jobs.get(`${route.id}@${route.params.namespace ?? "default"}`);
  const panel = html`
    <${Panel} key=${route.id} title=${job?.name ?? "No such job"} back=${link("jobs")}>
      ${
        job
          ? html`<${JobDetails} job=${job} />`
          : html`<section class="dim">It was purged, or the address is wrong.</section>`
      }
    <//>
  `;
  return html`
    <${JobList} selected=${job} />
    ${route.id ? panel : html`<${Overview} />`}
  `;
}

function JobList({ selected }) {
  const all = [...fleet.jobs.values()].sort(
    (a, b) => a.isStopped - b.isStopped || byName(a, b),
  );
  const [waiting, failing] = [all.filter(unplacedCount), all.filter(failedCount)];
  const jobs = [...new Set([...waiting, ...failing, ...all])];
  const have = (troubled) =>
    `${some(troubled.map((job) => job.name))} ${troubled.length === 1 ? "has" : "have"}`;
  let headline = `All work of ${plural(jobs.length, "job")} has a place`;
  if (waiting.length) headline = `${have(waiting)} work without a place`;
  else if (failing.length) headline = `${have(failing)} failed allocations`;
  const row = (job) => html`
    <${JobRow} key=${job.key} job=${job} isSelected=${job === selected} />
  `;
  return html`
    <div class="stage">
      <h1>${headline}</h1>
      <div class="rows jobs"><${Paged} items=${jobs} step=${100} row=${row} /></div>
    </div>
  `;
}

function JobRow({ job, isSelected }) {
  const live = allocationsOf(job.key).filter((one) => isLive(one) && one.isWanted);
  const running = live.filter(({ status }) => status === "running").length;
  const unplaced = unplacedCount(job);
  const failed = failedCount(job);
  const starting = live.filter(({ status }) => status === "pending").length;
  const wanted = live.length + unplaced + failed;
  const note =
    (unplaced && unplacedReason(job)) ||
    deploymentNote(fleet.deployments.get(job.key)) ||
    join([
      failed && `${number(failed)} failed`,
      starting && `${number(starting)} starting`,
    ]);
  const idle = job.isStopped ? "stopped" : "nothing runs";
  return html`
    <a href=${jobLink(job.key)} aria-current=${isSelected}>
      <${Sign} of=${unplaced || failed ? "down" : "ready"} />
      <strong class="cut">${job.name}</strong>
      <span class="dim cut optional">
        ${join([job.type, job.namespace !== "default" && job.namespace, note], " · ")}
      </span>
      <${Bar}
        parts=${{ running, moving: starting, failed: unplaced + failed }}
        total=${wanted}
      />
      <span class="dim right">
        ${wanted ? `${number(running)} of ${number(wanted)} run` : idle}
      </span>
    </a>
  `;
}

function JobDetails({ job }) {
  const allocations = allocationsOf(job.key);
  const live = useMemo(() => allocations.filter(isLive).sort(byName), [fleet.workVersion]);
  const ended = allocations.filter((one) => !isLive(one)).sort((a, b) => b.index - a.index);
  const nodeIds = new Set(live.map((allocation) => allocation.nodeId));
  const extent = `${plural(live.length, "allocation")} on ${plural(nodeIds.size, "node")}`;
  const unplaced = unplacedCount(job);
  const deployment = fleet.deployments.get(job.key);
  const mayStop =
    !job.isStopped &&
    ["submit-job", "deregister-job"].some((right) => may.inNamespace(job.namespace, right));
  const nodeName = (allocation) => fleet.nodes.get(allocation.nodeId)?.name;
  const list = (title, members) =>
    members.length > 0 &&
    html`
      <section>
        <h3>${title}</h3>
        <${AllocationList} allocations=${members} noteOf=${nodeName} />
      </section>
    `;
  return html`
    <section>
      <p class="dim">
        ${job.isStopped && "Stopped. "}${live.length ? extent : "Nothing of it runs"}.
      </p>
      ${
        unplaced > 0 &&
        html`
          <p class="is-down">
            ${`${number(unplaced)} without a place: ${unplacedReason(job)}.`}
          </p>
        `
      }
      <${Actions} actions=${mayStop ? [STOP] : []} job=${job} extent=${extent} />
    </section>
    ${deployment && html`<${Deployment} key=${deployment.ID} deployment=${deployment} />`}
    ${nodeIds.size > 0 && may.readNodes() && html`<${Placement} nodeIds=${nodeIds} />`}
    ${list("Allocations", live)} ${list("Ended lately", ended)}
  `;
}

function Placement({ nodeIds }) {
  const groups = useMemo(
    () => groupNodes([...fleet.nodes.values()], "datacenter"),
    [fleet.layoutVersion],
  );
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
  const height = Math.min(360, 56 + 7 * Math.sqrt(fleet.nodes.size));
  return html`
    <section>
      <h3>Where it runs</h3>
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

function StopForm({ job, extent, onClose }) {
  const stop = () =>
    write(`/v1/job/${encodeURIComponent(job.name)}`, undefined, {
      method: "DELETE",
      query: { namespace: job.namespace },
    });
  return html`
    <${ActionForm}
      submit="Stop ${job.name}"
      run=${stop}
      done="${job.name} is stopping."
      onClose=${onClose}
    >
      <p>${extent} will end at once. The job can be run again.</p>
    <//>
  `;
}
