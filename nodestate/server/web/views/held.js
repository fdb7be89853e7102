// The fleet as a list of its holds: who keeps which node closed, why, and until when.
import { byName, compareText, join, stateName, when } from "../format.js";
import { html } from "../html.js";
import { fleet } from "../live/fleet.js";
import { holdsOn, rollsIn } from "../live/rolls.js";
import { holderOf } from "../live/sentences.js";
import { nodeLink } from "../route.js";
import { endOf, notesOn, Roll } from "./holds.js";
import { State } from "./nodes.js";
import { Paged } from "./parts.js";
import { RowLink, Table } from "./table.js";

const sinceOf = (hold) => Date.parse(hold.Since) || 0;

const COLUMNS = [
  {
    title: "Node",
    look: "name",
    value: ({ node }) => node.name,
    cell: ({ node }) => html`<${RowLink} href=${nodeLink(node.id)}>${node.name}<//>`,
  },
  {
    title: "State",
    look: "optional",
    value: ({ node }) => stateName(node.state),
    cell: ({ node }) => html`<${State} of=${node.state} />`,
  },
  {
    title: "Held by",
    look: "prose",
    value: ({ hold }) => holderOf(hold),
    cell: ({ hold }) => html`${holderOf(hold)}<p class="dim">${join(notesOn(hold))}</p>`,
  },
  { title: "Reason", look: "prose", cell: ({ hold }) => hold.Reason },
  {
    title: "Since",
    look: "dim optional",
    value: ({ hold }) => sinceOf(hold),
    cell: ({ hold }) => sinceOf(hold) > 0 && when(sinceOf(hold)),
  },
  {
    title: "Until",
    look: "dim",
    value: ({ hold }) => endOf(hold) || Number.MAX_VALUE,
    cell: ({ hold }) => (endOf(hold) ? when(endOf(hold)) : "no end"),
  },
];

export function HoldList({ groups, lookOf, selectedId, isPast }) {
  if (isPast) {
    return html`<p class="dim grow">For the holds of the past, open a node on the map.</p>`;
  }
  // A roll's progress is in all its holds, whatever the filters hide.
  const all = holdsOn(fleet.nodes.values());
  const shown = new Set(groups.flatMap((group) => group.nodes));
  const rollBox = (roll) => html`
    <section key=${roll.owner} class="box" aria-label=${roll.owner}>
      <${Roll} roll=${roll} />
      <p class="faint">
        ${roll.owner} was last run on ${roll.host || "an unknown machine"}.
        ${roll.hasStopped ? " It goes on" : " If it was killed there, it goes on"} when the same
        command is run again.
      </p>
    </section>
  `;
  return html`
    <${Paged} items=${rollsIn(all)} step=${2} row=${rollBox} />
    <${Table}
      label="Holds"
      columns=${COLUMNS}
      rows=${all.filter(({ node }) => shown.has(node) && !lookOf(node).isDimmed)}
      keyOf=${({ node, hold }) => `${node.id} ${hold.Owner}`}
      order=${(a, b) => byName(a.node, b.node) || compareText(a.hold.Owner, b.hold.Owner)}
      isCurrent=${({ node }) => node.id === selectedId}
      empty=${all.length ? "No held node matches these filters." : "No node is held."}
    />
  `;
}
