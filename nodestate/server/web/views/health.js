// A node's conditions and devices, and the rules that close unhealthy nodes.
import { capitalize, join, number, plural, span, when } from "../format.js";
import { html } from "../html.js";
import { may } from "../live/session.js";
import { jobLink, link, nodeLink } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import { Facts, Paged, Panel, Sign, Unread, useRecord, useTicks } from "./parts.js";

/** No event tells of rules. */
const RULES_REREAD_MS = 10_000;
const STATUS_REREAD_MS = 2000;
const SIGNS = { healthy: "ready", unhealthy: "unhealthy", unknown: "starting" };
const PHASES = { needs_room: "held until its work finds room", needs_person: "needs a person" };
const RESUME = { label: "Resume", Form: ResumeForm };

export const ruleLink = (name) => link("clients", "", { rule: name });
const pathOf = (name) => `/v1/node-rule/${encodeURIComponent(name)}`;
const since = (time) => Date.parse(time) > 0 && `since ${when(Date.parse(time))}`;

/** With `href` it is a link. Notes that are empty are left out. */
function Item({ sign, title, word, notes, href }) {
  const Tag = href ? "a" : "div";
  return html`
    <${Tag} class="item" href=${href}>
      <${Sign} of=${sign} />
      <strong>${title}</strong>
      <span class=${sign === "unhealthy" ? "is-unhealthy" : "dim"}>${word}</span>
      ${notes.filter(Boolean).map((note) => html`<p>${note}</p>`)}
    <//>
  `;
}

export function Conditions({ conditions }) {
  const item = ({ Name, Status, Message, Source, Since }) => html`
    <${Item}
      key=${Name}
      sign=${SIGNS[Status]}
      title=${Name}
      word=${Status}
      notes=${[Message, join([since(Since), Source && `from ${Source}`])]}
    />
  `;
  return html`
    <section aria-label="Conditions">
      <h3>Conditions</h3>
      ${conditions.toSorted((a, b) => (a.Status === "healthy") - (b.Status === "healthy")).map(item)}
    </section>
  `;
}

export function Devices({ devices }) {
  function item({ Vendor, Type, Name, Instances }) {
    const count = Instances?.length ?? 0;
    const broken = (Instances ?? []).filter((one) => !one.Healthy);
    return html`
      <${Item}
        sign=${broken.length ? "unhealthy" : "ready"}
        title=${join([Vendor, Type, Name], "/")}
        word="${number(count - broken.length)} of ${number(count)} healthy"
        notes=${broken.map((one) => `${one.ID}: ${one.HealthDescription || "unhealthy"}`)}
      />
    `;
  }
  return html`
    <section aria-label="Devices">
      <h3>Devices</h3>
      ${devices.map(item)}
    </section>
  `;
}

/** "2 nodes or 10%, whichever is less, for each Meta.rack". */
function budgetWords({ Nodes, Percent, Per }) {
  const limit = join([Nodes && plural(Nodes, "node"), Percent && `${Percent}%`], " or ");
  return join([limit, Nodes && Percent && "whichever is less", Per && `for each ${Per}`]);
}

const deedOf = (rule) =>
  `${rule.Action === "drain" ? "Drains" : "Holds"} nodes whose ${rule.Condition} is unhealthy`;

const repairWords = ({ JobID, Namespace }) =>
  JobID
    ? html`<a class="link" href=${jobLink(`${JobID}@${Namespace}`)}>${JobID}</a>`
    : "a job that your token may not read";

/** Nothing without rules. */
export function Rules() {
  const { record: rules } = useRecord("/v1/node-rules", {}, useTicks(RULES_REREAD_MS));
  if (!rules?.length) return null;
  const row = (rule) => html`
    <${Item}
      key=${rule.Name}
      sign=${rule.Standing === "suspended" ? "unhealthy" : "ready"}
      title=${rule.Name}
      word=${rule.Standing}
      notes=${[`${deedOf(rule)}: at most ${budgetWords(rule.Budget)}`]}
      href=${ruleLink(rule.Name)}
    />
  `;
  return html`
    <section aria-label="Rules">
      <h2>Rules</h2>
      <${Paged} items=${rules} step=${3} row=${row} />
    </section>
  `;
}

export function RulePanel({ name }) {
  const ticks = useTicks(STATUS_REREAD_MS);
  const { record: status, error } = useRecord(`${pathOf(name)}/status`, {}, ticks);
  return html`
    <${Panel} title="Rule ${name}" back=${ruleLink("")}>
      ${status ? html`<${RuleStatus} status=${status} />` : html`<section><${Unread} what="the rule" error=${error} /></section>`}
    <//>
  `;
}

function RuleStatus({ status }) {
  const { Rule: rule, Nodes: nodes } = status;
  const { record: overall } = useRecord("/v1/node-rules/budget", {}, useTicks(RULES_REREAD_MS));
  const isSuspended = rule.Standing === "suspended";
  const standing = isSuspended
    ? `: ${rule.StandingDescription}, so the check is the suspect. It closes no more nodes.`
    : `. ${deedOf(rule)}.`;
  const duration = (ns) => (ns ? `after ${span(ns / 1e6)}` : "at once");
  const { Dispatch: repair } = rule;
  const mayResume =
    may.writeNodes() && (!repair || may.inNamespace(repair.Namespace, "dispatch-job"));
  const facts = {
    Description: rule.Description,
    Condition: rule.Condition,
    Filter: rule.Filter && html`<code>${rule.Filter}</code>`,
    Nodes: `${number(status.UnhealthyCount)} of ${number(status.MatchingCount)} unhealthy, ${number(status.ClosedCount)} closed`,
    Budget: budgetWords(rule.Budget),
    "Budget of all rules": overall && budgetWords(overall),
    [rule.Action === "drain" ? "Drains" : "Holds"]: duration(rule.For),
    Dispatches: repair && repairWords(repair),
    "Opens on recovery": rule.ReleaseByHand ? "by hand" : duration(rule.RecoverAfter),
  };
  const row = (node) => html`
    <${Item}
      key=${node.ID}
      sign=${{ draining: "draining", recovering: "closed", held: "closed" }[node.Phase] ?? "unhealthy"}
      title=${node.Name}
      word=${PHASES[node.Phase] ?? node.Phase}
      notes=${[node.Message, join([node.Description, node.DispatchedJobID && `dispatched ${node.DispatchedJobID}`])]}
      href=${nodeLink(node.ID)}
    />
  `;
  return html`
    <section>
      <p class="dim">
        <strong class=${isSuspended ? "is-unhealthy" : ""}>${capitalize(rule.Standing)}</strong>${standing}
      </p>
      ${isSuspended && mayResume && html`<${Actions} actions=${[RESUME]} status=${status} />`}
    </section>
    <section><${Facts} facts=${facts} /></section>
    <section>
      <h3>${nodes?.length ? "Its nodes" : "No node needs it now"}</h3>
      <${Paged} items=${nodes ?? []} step=${12} row=${row} />
    </section>
  `;
}

function ResumeForm({ status, onClose }) {
  const { Rule: rule, UnhealthyCount: unhealthy, MatchingCount: matching } = status;
  const cas = rule.ModifyIndex;
  return html`
    <${ActionForm}
      submit="Resume ${rule.Name}"
      consent="${cas} ${unhealthy}"
      reasonHint="the check is right"
      run=${(reason, write) => write(`${pathOf(rule.Name)}/resume`, undefined, { reason, query: { cas } })}
      done="The rule ${rule.Name} acts again."
      onClose=${onClose}
    >
      <p>${deedOf(rule)} again: at most ${budgetWords(rule.Budget)}.</p>
      <p>Unhealthy now: ${number(unhealthy)} of ${plural(matching, "node")}.</p>
      ${rule.Dispatch && html`<p>For each node that it closes, it dispatches ${repairWords(rule.Dispatch)}.</p>`}
    <//>
  `;
}
