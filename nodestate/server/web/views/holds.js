// A node's holds: several owners keep it closed, each with a reason and an end.
import { join, number, plural, some, when } from "../format.js";
import { html, useState } from "../html.js";
import { token } from "../live/api.js";
import { fleet } from "../live/fleet.js";
import { holdsOn, rollsIn, stepOf } from "../live/rolls.js";
import { actorName, holderOf } from "../live/sentences.js";
import { session } from "../live/session.js";
import { address } from "../route.js";
import { ActionForm, Actions, useNodeChange } from "./actions.js";
import { useDrainSpec, usePreview } from "./drain.js";
import { Bar, Checkbox, Choice, Paged, Sign, TimeField } from "./parts.js";

const HOURS = { released: 0, "1 h": 1, "4 h": 4, "1 day": 24, "a time": 0 };
const OWNER = String.raw`[a-zA-Z0-9][\w.:@\-]{0,63}`;
const RELEASE = { label: "Release", Form: ReleaseForm };

export const endOf = (hold) => Date.parse(hold.Until) || 0;
const pathOf = (owner) => `hold/${encodeURIComponent(owner)}`;

/** "by oncall until 18:00: packet loss"; with several holds, the list has their reasons. */
export function heldBy(holds) {
  const owners = new Intl.ListFormat("en-GB").format(holds.map(holderOf));
  const isAlone = holds.length === 1;
  let end = isAlone ? "it is released" : "all of them release it";
  if (holds.every(endOf)) end = when(Math.max(...holds.map(endOf)));
  return join([`by ${owners} until ${end}`, isAlone && holds[0].Reason], ": ");
}

/** What there is to say of a hold besides its owner, its reason and its times. */
export function notesOn(hold) {
  const person = actorName(hold.Actor, hold.ActorName);
  return [
    hold.Owner === "eligibility" && "ineligible",
    person && person !== holderOf(hold) && `by ${person}`,
    stepOf(hold) || (hold.Drain && "drains it"),
  ];
}

/** With `href` it is a link. */
export function Roll({ roll, href }) {
  const { owner, held, reason, total, done, hasStopped } = roll;
  const Tag = href ? "a" : "div";
  const steps = [...Map.groupBy(held, ({ hold }) => stepOf(hold))].map(
    ([step, own]) => `${some(own.map(({ node }) => node.name))}: ${step}`,
  );
  return html`
    <${Tag} class="item" href=${href}>
      <${Sign} of=${hasStopped ? "down" : "draining"} />
      <strong>${reason || owner}${hasStopped && ": stopped"}</strong>
      <span class="dim">${total > 0 && `${number(done)} of ${number(total)} rolled`}</span>
      ${total > 0 && html`<${Bar} parts=${{ running: done, [hasStopped ? "failed" : "moving"]: held.length }} total=${total} />`}
      <p>${join(steps, "; ")}</p>
    <//>
  `;
}

/** Beside the map: the rolls, and how many nodes others hold. */
export function HoldSummary() {
  const holds = holdsOn(fleet.nodes.values());
  if (!holds.length) return null;
  const href = address(["clients"], { as: "holds" });
  const others = holds.filter(({ hold }) => !stepOf(hold) && hold.Owner !== "eligibility");
  const count = new Set(others.map(({ node }) => node)).size;
  const ofOthers = html`
    <a class="item" href=${href}>
      <${Sign} of="closed" />
      <strong>${count > 1 ? `${plural(count, "node")} are` : `${others[0]?.node.name} is`} held</strong>
      <p>by ${some(new Set(others.map(({ hold }) => hold.Owner)))}</p>
    </a>
  `;
  const row = (roll) => html`<${Roll} key=${roll.owner} roll=${roll} href=${href} />`;
  return html`
    <section aria-label="Holds">
      <h2>Holds<a href=${href}>All holds</a></h2>
      <${Paged} items=${rollsIn(holds)} step=${3} row=${row} />
      ${count > 0 && ofOthers}
    </section>
  `;
}

export function Holds({ node, mayChange }) {
  function item(hold) {
    const notes = [
      ...notesOn(hold),
      hold.Since && `since ${when(Date.parse(hold.Since))}`,
      endOf(hold) && `until ${when(endOf(hold))}`,
    ];
    const release = { ...RELEASE, name: `Release the hold of ${holderOf(hold)}` };
    return html`
      <div key=${hold.Owner} class="hold">
        <div>
          <p><strong>${holderOf(hold)}</strong>${hold.Reason && `: ${hold.Reason}`}</p>
          <p class="dim">${join(notes)}</p>
        </div>
        ${mayChange && html`<${Actions} actions=${[release]} node=${node} hold=${hold} />`}
      </div>
    `;
  }
  return html`
    <section>
      <h3>Holds</h3>
      ${node.holds.map(item)}
    </section>
  `;
}

/** What becomes of the node's drain without this hold. */
function drainEnd(node, hold) {
  const isOnlyDrain = hold?.Drain && !node.holds.some((one) => one !== hold && one.Drain);
  return isOnlyDrain ? "The node's drain stops." : "";
}

export function HoldForm({ node, onClose }) {
  const change = useNodeChange([node]);
  const name =
    token.get() && session.permissions.ACLsEnabled ? session.permissions.Name : "";
  const [owner, setOwner] = useState(name.replace(/[^\w.:@-]+/g, "-"));
  const [end, setEnd] = useState("4 h");
  const [endAt, setEndAt] = useState(0);
  const [drains, setDrains] = useState(false);
  const [spec, drainFields] = useDrainSpec();
  const [warning, preview, drainConsent] = usePreview(node, drains ? spec : null);
  function hold(reason, write) {
    const until =
      end === "a time" ? endAt : HOURS[end] && Date.now() + HOURS[end] * 3600_000;
    const body = { Reason: reason, ...(until && { Until: new Date(until) }) };
    return change(write, node, pathOf(owner), { ...body, ...(drains && { Drain: spec }) });
  }
  const isOver = end === "a time" && endAt > 0 && endAt <= Date.now();
  const replaced = node.holds.find((one) => one.Owner === owner);
  const replacing = replaced ? `It replaces the hold ${heldBy([replaced])}.` : "";
  const effect = join([replacing, !drains && drainEnd(node, replaced)], " ");
  const submit = replaced ? `Replace the hold of ${owner}` : `Hold ${node.name}`;
  return html`
    <${ActionForm}
      submit=${warning ? `Hold anyway, ${warning}` : submit}
      consent=${drains ? drainConsent && effect + drainConsent : effect}
      choices=${JSON.stringify([owner, drains, spec, isOver])}
      obstacle=${isOver && "That time has passed. Choose a later end."}
      reasonHint="packet loss, ticket 4127"
      run=${hold}
      done="${node.name} is held by ${owner}."
      onClose=${onClose}
    >
      <p>It takes no new work until its last hold is released or has ended.</p>
      <label>
        Owner
        <input
          required
          pattern=${OWNER}
          title="Up to 64 letters, digits and - _ . : @"
          placeholder="e.g. oncall"
          autocapitalize="off"
          value=${owner}
          onInput=${(event) => setOwner(event.target.value)}
        />
      </label>
      ${effect && html`<p class="is-closed">${effect}</p>`}
      <${Choice} look="segments" label="Until" options=${Object.keys(HOURS)} value=${end} onChoose=${setEnd} />
      ${end === "a time" && html`<${TimeField} label="End" required value=${endAt} onChoose=${setEndAt} />`}
      <${Checkbox} label="Drain it, too" checked=${drains} onChange=${setDrains} />
      ${drains && html`${preview} ${drainFields}`}
    <//>
  `;
}

function ReleaseForm({ node, hold, onClose }) {
  const change = useNodeChange([node]);
  const others = node.holds.filter((one) => one.Owner !== hold.Owner);
  const after = others.length
    ? `It stays ineligible, held ${heldBy(others)}.`
    : "This is its last hold: it opens.";
  const effect = join([after, drainEnd(node, hold)], " ");
  return html`
    <${ActionForm}
      submit="Release the hold of ${holderOf(hold)}"
      consent="${heldBy([hold])} ${effect}"
      reasonHint="cable replaced"
      run=${(reason, write) => change(write, node, pathOf(hold.Owner), undefined, { method: "DELETE", reason })}
      done="The hold of ${holderOf(hold)} is released."
      onClose=${onClose}
    >
      <p>${effect}</p>
    <//>
  `;
}
