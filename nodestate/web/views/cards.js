// A few nodes have room for more than tiles: each is a card, filled with its allocations.
import { byName, percent, plural, sum } from "../format.js";
import { html } from "../html.js";
import { allocationsOn, isLive } from "../live/fleet.js";
import { allocationLink, nodeLink } from "../route.js";
import { Sign } from "./parts.js";

export const CARDS_MAX = 5;
const JOBS_MAX = 6;
const BLOCKS_MAX = 4;

export function Cards({ groups, lookOf, headOf, resource, selectedId }) {
  const card = (node) => html`
    <${Card}
      key=${node.id}
      node=${node}
      look=${lookOf(node)}
      resource=${resource}
      isSelected=${node.id === selectedId}
    />
  `;
  const section = (group) => html`
    <section style=${{ "--cards": group.nodes.length }}>
      <div class="group-head">${headOf(group)}</div>
      <div class="deck">${group.nodes.map(card)}</div>
    </section>
  `;
  return html`<div class="cards">${groups.map(section)}</div>`;
}

function Card({ node, look, resource, isSelected }) {
  const allocations = allocationsOn(node.id).filter(isLive).sort(byName);
  const jobs = [...Map.groupBy(allocations, (allocation) => allocation.jobKey).values()];
  const others = jobs.splice(JOBS_MAX).flat();
  const shareOf = (members) =>
    sum(members, (one) => one[resource]) / (node.capacity[resource] || 1);
  const band = (members, blocks) => html`
    <div class="band" style=${{ height: percent(shareOf(members)) }}>${blocks}</div>
  `;
  const block = ({ id, name, jobId, status }) => html`
    <a key=${id} class=${status} href=${allocationLink(id)} title="${name}, ${status}">
      <span class="cut">${jobId}</span>
    </a>
  `;
  const crowd = (text) => html`
    <a href=${nodeLink(node.id)}><span class="cut">${text}</span></a>
  `;
  const jobBand = (members) =>
    band(
      members,
      members.length > BLOCKS_MAX
        ? crowd(`${members[0].jobId} × ${members.length}`)
        : members.map(block),
    );
  return html`
    <div class="card ${look.state}" inert=${look.isDimmed} aria-current=${isSelected}>
      <a class="card-head" href=${nodeLink(node.id)}>
        <strong>${node.name}</strong>
        <span class="is-${look.state}">
          <${Sign} of=${look.state} />
          ${look.state}
        </span>
        <span class="dim">
          ${percent(look.share)} of ${resource === "cpu" ? "CPU" : resource}
        </span>
      </a>
      <div class="bands">
        ${jobs.map(jobBand)}
        ${others.length > 0 && band(others, crowd(plural(others.length, "other")))}
      </div>
    </div>
  `;
}
