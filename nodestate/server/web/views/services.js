// The service registry: which services there are, and where their instances listen.
import { byName, compareText, hostPort, join, plural, shortId } from "../format.js";
import { html } from "../html.js";
import { fleet } from "../live/fleet.js";
import { may } from "../live/session.js";
import {
  address,
  allocationLink,
  jobLink,
  nodeLink,
  route,
  serviceLink,
  splitKey,
} from "../route.js";
import { askServers, useInSight, usePolled } from "./asking.js";
import { CHECKS_REREAD_MS, Healths, outputOf, withHealth } from "./checks.js";
import { Blank, Facts, Filter, filterText, Heading, Unread, useRecord } from "./parts.js";
import { nameColumn, RowLink, Table } from "./table.js";

const TAGS_MAX = 8;
/** A check's output may be a whole error page, which its allocation's view has. */
const OUTPUT_CHARACTERS_MAX = 150;
const LIST_REREAD_MS = 30_000;
const HOW = "A service block registers one while its task runs.";
const WORD_OF_HEALTH = { passing: "healthy", warning: "failing", critical: "failing" };

const useServices = (path, query) => useRecord(path, query, fleet.servicesVersion);

export function ServicesView() {
  if (!may.readJobs()) {
    return html`
      <${Blank} title="Your token may not read services"><p>It needs read-job.</p><//>
    `;
  }
  return route.id ? html`<${Service} key=${route.id} />` : html`<${ServiceList} />`;
}

function ServiceList() {
  const { record, error } = useServices("/v1/services", { namespace: "*" });
  if (!record) {
    return html`<${Blank} title="Services"><${Unread} what="services" error=${error} /><//>`;
  }
  const services = record.flatMap(({ Namespace: namespace, Services: own }) =>
    own.map((one) => ({ name: one.ServiceName, namespace, tags: one.Tags ?? [] })),
  );
  const where = may.doAnything() ? "" : " that your token may read";
  if (!services.length) {
    return html`<${Blank} title="There is no service${where}"><p>${HOW}</p><//>`;
  }
  const text = filterText();
  const matches = ({ name, namespace, tags }) =>
    join([name, namespace, ...tags], " ")
      .toLowerCase()
      .includes(text);
  const columns = [
    nameColumn((one) => serviceLink(one.name, one.namespace)),
    {
      title: "Instances",
      look: "prose",
      cell: (one) => html`<${InstanceCount} service=${one} />`,
    },
    {
      title: "Namespace",
      look: "dim optional",
      value: (one) => one.namespace,
      cell: (one) => one.namespace,
    },
    { title: "Tags", look: "prose", cell: (one) => html`<${Tags} tags=${one.tags} />` },
  ];
  return html`
    <div class="stage alone">
      <h1>${plural(services.length, "service")}${where}</h1>
      <div class="tools"><${Filter} label="Filter by name, namespace or tag" /></div>
      <${Table}
        label="Services"
        columns=${columns}
        rows=${services.filter(matches)}
        keyOf=${(one) => `${one.name}@${one.namespace}`}
        order=${byName}
        empty="No service matches this filter."
      />
    </div>
  `;
}

/** Read only while its row is in sight. */
function InstanceCount({ service: { name, namespace } }) {
  const [element, isInSight] = useInSight();
  const path = `/v1/service/${encodeURIComponent(name)}`;
  const list = (signal) => askServers(signal, path, { namespace, healthy: "false" });
  const { value: all, error } = usePolled(
    isInSight && list,
    fleet.servicesVersion,
    LIST_REREAD_MS,
  );
  const judged = useHealth(all ?? [], (one) => isInSight && !one.Health, LIST_REREAD_MS);
  return html`
    <span ref=${element}>
      ${all ? plural(all.length, "instance") : error ? "unknown" : "…"}
      ${judged.some((one) => one.health) && html`: <${Healths} instances=${judged} />`}
    </span>
  `;
}

/** Returns the instances with their `health`, and the `checks` of those whose agent `isAsked`. */
function useHealth(instances, isAsked, ms) {
  const asked = instances.filter(isAsked);
  const load = asked.length > 0 && ((signal) => withHealth(signal, asked));
  const { value } = usePolled(load, asked.map((one) => one.ID).join(), ms);
  const byId = new Map(value?.map((one) => [one.ID, one]));
  return instances.map((one) => ({
    ...one,
    checks: isAsked(one) ? byId.get(one.ID)?.checks : [],
    health: WORD_OF_HEALTH[one.Health] ?? one.Health ?? byId.get(one.ID)?.health,
  }));
}

function Tags({ tags }) {
  const left = tags.length - TAGS_MAX;
  return html`
    <span class="tags">
      ${tags.slice(0, TAGS_MAX).map((tag) => html`<code>${tag}</code>`)}
      ${left > 0 && html`<span class="dim" title=${join(tags, "\n")}>+${left}</span>`}
    </span>
  `;
}

function Service() {
  const [name, namespace] = splitKey(route.id);
  const path = `/v1/service/${encodeURIComponent(name)}`;
  const { record, error } = useServices(path, { namespace, healthy: "false" });
  return html`
    <div class="stage alone">
      <${Heading} trail=${[["Services", address(["services"])]]} title=${name}>
        <p class="dim">${record && `${plural(record.length, "instance")} in ${namespace}.`}</p>
      <//>
      ${
        record
          ? html`<${Instances} instances=${record} empty="It has no instance. ${HOW}" />`
          : html`<${Unread} what="services in ${namespace}" error=${error} />`
      }
    </div>
  `;
}

export function JobServices({ job }) {
  const { record, error } = useServices(`${job.path}/services`, {
    namespace: job.namespace,
  });
  if (!record) return html`<${Unread} what="its services" error=${error} />`;
  return html`<${Instances} instances=${record} isOfJob empty="It has no service. ${HOW}" />`;
}

const addressOf = (instance) => hostPort(instance.Address, instance.Port);
const serviceAnchor = ({ ServiceName: name, Namespace: namespace }) => html`
  <a class="link" href=${serviceLink(name, namespace)}>${name}</a>
`;

function Instances({ instances, isOfJob, empty }) {
  const text = filterText();
  const nodeName = (one) =>
    fleet.allocations.get(one.AllocID)?.nodeName ?? shortId(one.NodeID);
  const matches = (one) =>
    join([one.ServiceName, addressOf(one), nodeName(one), ...(one.Tags ?? [])], " ")
      .toLowerCase()
      .includes(text);
  const shown = text ? instances.filter(matches) : instances;
  const isAsked = (one) => !one.Health || WORD_OF_HEALTH[one.Health] === "failing";
  const judged = useHealth(shown, isAsked, CHECKS_REREAD_MS);
  function health({ health: word = "…", checks = [] }) {
    function output(one) {
      const said = join([one.Check, outputOf(one)], ": ");
      const isCut = said.length > OUTPUT_CHARACTERS_MAX;
      return html`<p class="dim">${said.slice(0, OUTPUT_CHARACTERS_MAX)}${isCut && "…"}</p>`;
    }
    return html`
      <span class="status ${/failing|disconnected|unreachable/.test(word) ? "is-down" : "dim"}">${word}</span>
      ${checks.filter((one) => one.Status === "failure").map(output)}
    `;
  }
  const columns = [
    isOfJob && {
      title: "Service",
      look: "name",
      value: (one) => one.ServiceName,
      cell: serviceAnchor,
    },
    {
      title: "Address",
      value: addressOf,
      cell: (one) => html`<code>${addressOf(one)}</code>`,
    },
    { title: "Health", look: "prose", cell: health },
    {
      title: "Allocation",
      look: "name optional",
      cell: ({ AllocID: id }) => html`
        <${RowLink} href=${allocationLink(id)}>
          ${fleet.allocations.get(id)?.name ?? shortId(id)}
        <//>
      `,
    },
    !isOfJob && {
      title: "Job",
      look: "name optional",
      value: (one) => one.JobID,
      cell: (one) =>
        html`<a href=${jobLink(`${one.JobID}@${one.Namespace}`)}>${one.JobID}</a>`,
    },
    {
      title: "Node",
      look: "name optional",
      value: nodeName,
      cell: (one) => html`<a href=${nodeLink(one.NodeID)}>${nodeName(one)}</a>`,
    },
    {
      title: "Tags",
      look: "prose optional",
      cell: (one) => html`<${Tags} tags=${one.Tags ?? []} />`,
    },
  ];
  const order = (a, b) =>
    compareText(a.ServiceName, b.ServiceName) || compareText(addressOf(a), addressOf(b));
  return html`
    ${
      instances.length > 0 &&
      html`
        <div class="tools">
          <p><${Healths} instances=${judged} /></p>
          <${Filter} label="Filter by address, node or tag" />
        </div>
      `
    }
    <${Table}
      label="Instances"
      columns=${columns}
      rows=${judged}
      keyOf=${(one) => one.ID}
      order=${order}
      empty=${instances.length ? "No instance matches this filter." : empty}
    />
  `;
}

export function AllocationServices({ id }) {
  const { record } = useServices(`/v1/allocation/${id}/services`, {});
  if (!record?.length) return null;
  const fact = (one) => [serviceAnchor(one), html`<code>${addressOf(one)}</code>`];
  return html`
    <section>
      <h2>Services</h2>
      <${Facts} facts=${record.map(fact)} />
    </section>
  `;
}
