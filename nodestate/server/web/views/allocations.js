// A job's allocations: old, new and canaries told apart, by group and one by one.
import { join, number, shortId, span } from "../format.js";
import { html, useMemo } from "../html.js";
import { isActive } from "../live/deployments.js";
import { allocationsOf, fleet, hasFailed, isLive, workOf } from "../live/fleet.js";
import { allocationLink, nodeLink, route, setParams } from "../route.js";
import { useDetails } from "./asking.js";
import { Bar, Filter, filterText } from "./parts.js";
import { hasShell, ShellButton } from "./shell-button.js";
import { nameColumn, Table } from "./table.js";
import { causeOf } from "./why.js";

/** In the order of the table. "new" is called "current" unless something is replaced. */
const KINDS = ["canary", "new", "old", "failed", "lost", "timed out", "ended"];
const LIVE_KINDS = KINDS.slice(0, 3);

function kindOf(allocation, version) {
  if (!isLive(allocation)) return hasFailed(allocation) ? allocation.status : "ended";
  if (allocation.version < version) return "old";
  return allocation.isCanary ? "canary" : "new";
}

export function Allocations({ job, record }) {
  // A job may have 50,000: they are gone through again only when one of them has changed.
  const [byKind, byGroup] = useMemo(() => {
    const kinds = Object.fromEntries(KINDS.map((kind) => [kind, []]));
    const groups = new Map();
    for (const one of allocationsOf(job.key)) {
      if (one.createIndex < job.createIndex && !isLive(one)) continue; // before a purge
      const kind = kindOf(one, record.Version);
      kinds[kind].push(one);
      if (!isLive(one)) continue;
      if (!groups.has(one.group)) groups.set(one.group, { canary: 0, new: 0, old: 0 });
      groups.get(one.group)[kind]++;
    }
    return [kinds, groups];
  }, [workOf(job), record.Version]);
  const isChanging =
    byKind.old.length + byKind.canary.length > 0 ||
    (record.Version > 0 && isActive(fleet.deployments.get(job.key)));
  const wordOf = (kind) => (kind === "new" && !isChanging ? "current" : kind);

  const { show } = route.params;
  const text = filterText();
  const rows = useMemo(() => {
    const matches = ({ name, id, nodeName }) =>
      id.startsWith(text) || `${name} ${nodeName}`.toLowerCase().includes(text);
    const all = [].concat(
      ...(KINDS.includes(show) ? [show] : KINDS).map((kind) => byKind[kind]),
    );
    return text ? all.filter(matches) : all;
  }, [byKind, show, text]);

  function groupRow({ Name: name, Count: count }) {
    const counts = byGroup.get(name) ?? { canary: 0, new: 0, old: 0 };
    const live = counts.canary + counts.new + counts.old;
    const wanted = job.isStopped || job.type !== "service" ? 0 : count;
    const words = LIVE_KINDS.map(
      (kind) => counts[kind] && `${number(counts[kind])} ${wordOf(kind)}`,
    );
    const note = isChanging ? join(words) : `${number(live)} placed`;
    return html`
      <strong class="cut">${name}</strong>
      <${Bar} parts=${counts} total=${Math.max(live, wanted)} />
      <span class="dim right">${join([note, wanted && `${number(wanted)} wanted`], " · ")}</span>
    `;
  }
  const chip = (kind) =>
    (byKind[kind].length > 0 || show === kind) &&
    html`
      <button
        key=${kind}
        class="chip"
        aria-pressed=${show === kind}
        onClick=${() => setParams({ show: show === kind ? "" : kind })}
      >
        <i class="swatch ${kind}" />
        <strong>${number(byKind[kind].length)}</strong>
        ${wordOf(kind)}
      </button>
    `;
  if (KINDS.every((kind) => !byKind[kind].length)) {
    return html`<p class="dim">It has no allocations.</p>`;
  }
  return html`
    ${byGroup.size > 0 && html`<div class="gauges">${record.TaskGroups.map(groupRow)}</div>`}
    <div class="tools">
      <div class="chips" role="group" aria-label="Filters">${KINDS.map(chip)}</div>
      <${Filter} label="Filter by name, node or ID" />
    </div>
    <${AllocationTable}
      rows=${rows}
      record=${record}
      wordOf=${isChanging ? wordOf : () => ""}
    />
  `;
}

export function statusOf(allocation) {
  if (!isLive(allocation)) return allocation.status;
  if (!allocation.isWanted) return "stopping";
  // Its last reported health is from before its node fell silent.
  if (allocation.status === "unknown") return "unknown";
  const isRestarting = allocation.status === "pending" && allocation.failure?.restarts > 0;
  // A deployment's verdict stays "healthy" while a task that has died waits for its restart.
  const healthy = allocation.status === "running" && "healthy";
  return join([
    isRestarting ? "restarting" : allocation.status,
    allocation.checks === "recovering"
      ? "recovering"
      : { true: healthy, false: "unhealthy" }[allocation.isHealthy],
    allocation.isOutgoing && "leaving",
  ]);
}

function AllocationTable({ rows, record, wordOf }) {
  const kind = (one) => kindOf(one, record.Version);
  const rank = (one) => KINDS.indexOf(kind(one));
  const bySlot = (a, b) =>
    a.group === b.group ? a.slot - b.slot : a.group < b.group ? -1 : 1;
  const order = (a, b) =>
    rank(a) - rank(b) ||
    (isLive(a) ? bySlot(a, b) : b.index - a.index) ||
    (a.id < b.id ? -1 : 1);
  const hasPorts = record.TaskGroups.some(
    (group) =>
      group.Networks?.length ||
      group.Tasks.some((task) => task.Resources?.Networks?.length),
  );
  const columns = [
    nameColumn((one) => allocationLink(one.id)),
    {
      title: "Version",
      value: (one) => one.version ?? 0,
      cell: (one) => html`
        <span class="state">
          <i class="swatch ${kind(one)}" />
          ${join([one.version >= 0 && `v${one.version}`, isLive(one) && wordOf(kind(one))], " ")}
        </span>
      `,
    },
    {
      title: "Status",
      value: statusOf,
      look: "prose",
      cell: (one) => html`<${Status} allocation=${one} />`,
    },
    {
      title: "Node",
      look: "name optional",
      value: (one) => one.nodeName,
      cell: (one) => html`<a href=${nodeLink(one.nodeId)}>${one.nodeName}</a>`,
    },
    hasPorts && {
      title: "Address",
      look: "optional",
      cell: (one) => isLive(one) && html`<${Addresses} allocation=${one} />`,
    },
    {
      title: "Age",
      look: "dim right optional",
      value: (one) => -one.createdAt,
      cell: (one) => span(Date.now() - one.createdAt),
    },
    {
      title: "ID",
      look: "dim optional",
      cell: (one) => html`<code>${shortId(one.id)}</code>`,
    },
    rows.some((one) => hasShell(one, record)) && {
      title: "Action",
      look: "right",
      cell: (one) => html`<${ShellButton} allocation=${one} job=${record} look="link" />`,
    },
  ];
  return html`
    <${Table}
      label="Allocations"
      columns=${columns}
      rows=${rows}
      keyOf=${(one) => one.id}
      order=${order}
      empty="No allocation matches these filters."
    />
  `;
}

function Status({ allocation }) {
  useDetails([allocation.status !== "complete" && allocation]);
  const cause = causeOf(allocation);
  const isBad = cause || hasFailed(allocation) || allocation.isHealthy === false;
  return html`
    <span class="status ${isBad ? "is-down" : "dim"}">${statusOf(allocation)}</span>
    ${cause && html`<p class="dim">${cause}</p>`}
  `;
}

function Addresses({ allocation }) {
  const [[label, first] = [], ...others] = allocation.addresses ?? [];
  return html`
    <code title=${label}>${first}</code>
    ${others.length > 0 && html`<span class="dim"> +${others.length}</span>`}
  `;
}
