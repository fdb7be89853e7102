// A few nodes have room for more than tiles: each is a card with what runs on it, and the
// jobs stand below them.
import { byName, join, number } from "../format.js";
import { html } from "../html.js";
import { allocationsOn, isLive, listedJobs } from "../live/fleet.js";
import { may } from "../live/session.js";
import { allocationLink, jobLink, nodeLink } from "../route.js";
import { FirstJob, JobRows, noJobs } from "./jobs.js";
import { State } from "./nodes.js";
import { Ailments, Facts, metaFacts, Paged } from "./parts.js";
import { Resources } from "./resources.js";

export const CARDS_MAX = 5;
const JOBS_MAX = 6;
const META_KEYS_MAX = 6;

export function Cards({ groups, lookOf, headOf, selectedId, isPast }) {
  const card = (node) => html`
    <${Card}
      key=${node.id}
      node=${node}
      look=${lookOf(node)}
      isSelected=${node.id === selectedId}
      isPast=${isPast}
    />
  `;
  const section = (group) => html`
    <section style=${{ "--cards": group.nodes.length }}>
      <div class="group-head">${headOf(group)}</div>
      <div class="deck">${group.nodes.map(card)}</div>
    </section>
  `;
  const jobs = listedJobs();
  const isInventory = groups.every(({ nodes }) => nodes.every((node) => node.isExternal));
  return html`
    <div class="few">
      <div class="cards">${groups.map(section)}</div>
      ${
        may.readJobs() &&
        !isPast &&
        !isInventory &&
        html`
          <h2>${jobs.length ? "Jobs" : noJobs()}</h2>
          ${jobs.length ? html`<${JobRows} jobs=${jobs} />` : html`<${FirstJob} />`}
        `
      }
    </div>
  `;
}

function Card({ node, look, isSelected, isPast }) {
  return html`
    <div class="card ${look.state}" inert=${look.isDimmed} aria-current=${isSelected}>
      <a class="card-head" href=${nodeLink(node.id)}>
        <strong class="cut">${node.name}</strong>
        <${State} of=${look.state} />
      </a>
      ${!isPast && html`<p class="dim cut">${join([node.agent, node.address])}</p>`}
      ${(look.isUnhealthy || look.isWaitedFor) && html`<${Ailments} node=${node} />`}
      ${!isPast && html`<${node.isExternal ? Metadata : Work} node=${node} />`}
    </div>
  `;
}

function Metadata({ node }) {
  const facts = metaFacts(node.meta);
  const more = facts.length - META_KEYS_MAX;
  return html`
    <${Facts} facts=${facts.slice(0, META_KEYS_MAX)} />
    ${more > 0 && html`<p class="dim">and ${number(more)} more</p>`}
  `;
}

function Work({ node }) {
  const allocations = allocationsOn(node.id).filter(isLive).sort(byName);
  const jobs = [...Map.groupBy(allocations, (allocation) => allocation.jobKey).values()];
  const row = ([first, ...others]) => html`
    <a
      key=${first.jobKey}
      class="line"
      href=${others.length ? jobLink(first.jobKey) : allocationLink(first.id)}
    >
      <span class="grow cut">${first.jobId}</span>
      <span class="dim">${others.length ? `× ${number(others.length + 1)}` : first.status}</span>
    </a>
  `;
  return html`
    <${Resources} node=${node} />
    <${Paged} items=${jobs} step=${JOBS_MAX} row=${row} />
    ${!jobs.length && may.doAnything() && html`<p class="dim">Nothing runs here.</p>`}
  `;
}
