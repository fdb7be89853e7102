// The History view: who changed what, and why. Also one record's history, for its details.
import { capitalize, clock, day, join, moment, number, plural, some } from "../format.js";
import { html, useEffect, useRef, useState } from "../html.js";
import { sleep } from "../live/api.js";
import { fleet } from "../live/fleet.js";
import { followHistory } from "../live/history.js";
import { timeParameter } from "../live/past.js";
import { causeOf, isRoutine } from "../live/sentences.js";
import { may } from "../live/session.js";
import { address, allocationLink, jobLink, route, setParams } from "../route.js";
import {
  Events,
  Filter,
  filterText,
  Paged,
  Select,
  Sign,
  TimeField,
  timeIn,
} from "./parts.js";

const LINES = 50;
const RECORD_LINES = 8;
const ACTORS_MAX = 8;
const TYPING_MS = 200;
/** The field "To" has no seconds, and means all of its minute. */
const MINUTE_END_MS = 59_999;
export const TOLD_KINDS = "-evaluation,-service";
const KINDS = [
  ["", "all kinds"],
  ["node", "nodes"],
  ["job,deployment", "jobs"],
  ["allocation", "allocations"],
  ["leader,member,restore,setting", "servers"],
  ["variable", "variables"],
  ["acl_token,acl_role,acl_policy,join_token", "access"],
  ["namespace,node_pool,node_rule,rule_budget", "namespaces, pools, rules"],
  ["service", "services"],
  ["evaluation", "evaluations"],
];
/** Their names need no word before them. */
const KNOWN_BY_NAME = /^(node|job|deployment|allocation|leader|member|restore)$/;

/** Returns what `followHistory` shows; `version` and `isPaused` are values here. Without a `query`, nothing. */
export function useHistory(query, options) {
  const key = JSON.stringify(query);
  const [result, setResult] = useState({});
  const latest = useRef();
  latest.current = options;
  useEffect(() => {
    if (!query) return;
    const left = new AbortController();
    const wanted = {
      ...options,
      query,
      version:
        "version" in options ? () => `${fleet.copyVersion} ${latest.current.version}` : null,
      isPaused: () => latest.current.isPaused,
    };
    sleep(query.text || query.until ? TYPING_MS : 0).then(() =>
      followHistory(wanted, left.signal, (read) => setResult({ ...read, key })),
    );
    return () => left.abort();
  }, [key]);
  return result.key === key ? result : { known: result.known };
}

/** What stands in the place of lines that there are not. */
export function NoLines({ lines, error, empty = "No change is known." }) {
  let text = lines ? !lines.length && empty : "Reading the history…";
  if (error) text = `${capitalize(error.message)}.`;
  return text && html`<p class="dim">${text}</p>`;
}

export function HistoryView() {
  const { by, kind, id, name, namespace, before } = route.params;
  const [since, until] = ["since", "until"].map(timeIn);
  const query = {
    ...{ by, id, name, namespace, next_token: before },
    kind: kind || TOLD_KINDS,
    text: filterText(),
    since: since ? new Date(since).toISOString() : "",
    until: timeParameter(until),
  };
  const [opened, setOpened] = useState([]);
  useEffect(() => setOpened([]), [JSON.stringify(query)]);
  const read = useHistory(query, {
    lineCount: LINES,
    showsMinor: Boolean(id),
    isPaused: opened.length > 0,
  });
  const { lines = [], known, next } = read;
  const row = (line) => html`
    <${Row}
      key=${line.key}
      line=${line}
      isOpen=${opened.includes(line.key)}
      onToggle=${(isOpen) =>
        setOpened((keys) => [
          ...keys.filter((key) => key !== line.key),
          ...(isOpen ? [line.key] : []),
        ])}
    />
  `;
  const ofDay = ([title, own]) => [html`<h2 key=${title}>${title}</h2>`, ...own.map(row)];
  const days = Map.groupBy(lines, (line) => (line.at ? day(line.at) : "Without a time"));
  const pageLink = (token, text) =>
    html`<a class="button" href=${address(["history"], { ...route.params, before: token })}>${text}</a>`;
  return html`
    <div class="stage alone">
      <header>
        <h1>Who changed what, and why</h1>
        <p class="dim">${reach(known, opened.length > 0 && !before)}</p>
      </header>
      ${known?.Problem && html`<p class="notice grave">${capitalize(known.Problem)}.</p>`}
      ${known?.Gaps.length > 0 && html`<p class="notice">${gaps(known.Gaps)}</p>`}
      <${Restores} ...${read} isOfRecord=${Boolean(id || name)} />
      ${read.error?.status !== 501 && html`<${Filters} lines=${lines} />`}
      <div class="rows changes" key=${before}>
        ${[...days].flatMap(ofDay)}
        <${NoLines} ...${read} empty=${next ? "Nothing matches in this stretch." : "Nothing matches."} />
        <p class="buttons">${before && pageLink("", "Newest")}${next && pageLink(next, "Older")}</p>
      </div>
    </div>
  `;
}

const reach = (known, isPaused) =>
  join(
    [
      known &&
        `This server knows the changes since ${moment(Date.parse(known.Begins.Time))}.`,
      !may.doAnything() && "You see what your token may read.",
      isPaused && "New ones wait while a line is open.",
    ],
    " ",
  );

const gaps = (all) =>
  `This server lacks the entries ${some(all.map((gap) => `${gap.FirstIndex} to ${gap.LastIndex}`))}. Another server may have them.`;

/** The restores that no line shows. Without `lines`, `known` is another query's. */
export function Restores({ lines, known, isOfRecord }) {
  const isShown = ({ Index: index }) =>
    lines.some(({ kind, changes }) => kind === "restore" && changes[0].index === index);
  const [last, ...earlier] = (lines && known?.Restores.filter((one) => !isShown(one))) || [];
  if (!last) return null;
  const who = last.ActorName ? ` by ${last.ActorName}` : "";
  const more = earlier.length ? ` So may ${plural(earlier.length, "earlier restore")}.` : "";
  const effect = isOfRecord ? "changed this record" : "undone the changes before it";
  const text = `A snapshot was restored${who} (${moment(Date.parse(last.Time))}), which may have ${effect}.${more}`;
  return html`<p class="notice">${text}</p>`;
}

function Filters({ lines }) {
  const { by, kind = "", id, name } = route.params;
  const set = (changes) => setParams({ ...changes, before: "" });
  const actors = [
    ...Map.groupBy(
      lines.filter((line) => line.by && line.who),
      (line) => line.by,
    ),
  ];
  const chip = (text, isPressed, changes) => html`
    <button class="chip" aria-pressed=${isPressed} onClick=${() => set(changes)}>
      <span class="cut">${text}</span>
      ${isPressed && html`<span aria-hidden="true">×</span>`}
    </button>
  `;
  const actorChip = ([key, own]) => chip(`by ${own[0].who}`, false, { by: key });
  const time = (key, label, laterMs = 0) => html`
    <${TimeField} label=${label} value=${timeIn(key)} onChoose=${(at) => set({ [key]: at && at + laterMs })} />
  `;
  const record = id ? `${kind} ${fleet.nodes.get(id)?.name ?? lines[0]?.name ?? id}` : name;
  return html`
    <div class="filters">
      <${Filter} label="Search the history" />
      <${Select}
        label="Kind"
        options=${KINDS.some(([key]) => key === kind) ? KINDS : [...KINDS, [kind, kind]]}
        value=${kind}
        onChoose=${(chosen) => set({ kind: chosen, id: "", name: "", namespace: "" })}
      />
      ${time("since", "From")} ${time("until", "To", MINUTE_END_MS)}
    </div>
    <div class="chips" role="group" aria-label="Who">
      ${record && chip(record, true, { id: "", name: "", namespace: "" })}
      ${by ? chip(`by ${lines.find((line) => line.by === by)?.who || by}`, true, { by: "" }) : actors.slice(0, ACTORS_MAX).sort().map(actorChip)}
    </div>
  `;
}

function Row({ line, isOpen, onToggle }) {
  const isSpread = line.changes.length > 1 && clock(line.firstAt) !== clock(line.at);
  return html`
    <details open=${isOpen} onToggle=${(event) => onToggle(event.target.open)}>
      <summary class=${isRoutine(line) && "routine"}>
        <time>${line.at > 0 && clock(line.at)}</time>
        <span class="dim cut who">${line.who}</span>
        <${Sign} of=${line.sign} />
        <${LineText} line=${line}>
          ${isSpread && html`<time>${` since\u00a0${moment(line.firstAt)}`}</time>`}
        <//>
        <span class="dim why">${line.why}</span>
      </summary>
      ${isOpen && html`<div><${Paged} items=${line.changes} step=${5} row=${changeDetails} /></div>`}
    </details>
  `;
}

function changeDetails(change) {
  const { index, at, fields, unshown } = change;
  const text = (value) =>
    value && typeof value === "string" ? value : JSON.stringify(value);
  const field = ({ Name: name, Before: before, After: after }) => html`
    <p class="dim">${name}</p>
    <code>
      ${before !== null && html`<del>${text(before)}</del>`}
      ${after !== null && html`<ins>${text(after)}</ins>`}
    </code>
  `;
  const then = html`<a class="link" href=${address(["clients"], { at })}>The fleet then</a>`;
  return html`
    <div class="diff">
      <p class="about">
        <a class=${recordLink(change) && "link"} href=${recordLink(change)}>${change.name}</a>
        <span class="dim">${join([at && clock(at), change.operation, `index ${index}`], " · ")}</span>
        ${at > 0 && may.readNodes() && then}
      </p>
      ${fields ? fields.map(field) : html`<p class="dim">Its fields are lost in a gap.</p>`}
      ${unshown > 0 && html`<p class="about dim">The same entry changed ${number(unshown)} more.</p>`}
    </div>
  `;
}

function recordLink({ kind, id, name, namespace }) {
  if (kind === "node") return address(["clients", id]);
  if (kind === "allocation") return allocationLink(id);
  if (kind === "leader" || kind === "member") return address(["servers"]);
  return /job|deployment|evaluation/.test(kind) ? jobLink(`${name}@${namespace}`) : null;
}

/** A line about one record leads to it, a line about many to its time in the history. */
export function lineLink(line) {
  const { kind, firstAt: since, at: until } = line;
  return (
    (line.changes.length === 1 && recordLink(line)) ||
    address(["history"], { kind, since, until })
  );
}

export function LineText({ line, children }) {
  const { kind, changes, unshown, group, verb, isCut } = line;
  const names = changes.map((one) => one.name).reverse();
  let subject = some(names);
  if (names.length > 1 && kind === "allocation") {
    subject = `${plural(names.length, "allocation")} of ${group}`;
  }
  const word = KNOWN_BY_NAME.test(kind)
    ? ""
    : `${kind.replace("acl_", "").replace("_", " ")} `;
  // The verb may be untrue of the records that the server only counted: one entry can place
  // some allocations and stop others.
  const more = unshown ? ` (${plural(unshown, "other change")} not shown)` : "";
  const earlier = isCut ? " (and perhaps more before)" : "";
  return html`<span>${capitalize(word)}<strong>${subject}</strong>${` ${verb}${more}${earlier}`}${children}</span>`;
}

/** One record's latest changes; `params` name it as the History view's address does, or are false. */
export function useRecordHistory(params, version, at) {
  const query = params && { ...params, until: timeParameter(at) };
  const read = useHistory(query, { lineCount: RECORD_LINES, version });
  return { ...read, href: address(["history"], { ...params, until: at }) };
}

/** `events`, in the form of lines, stand in where the server has no history of the record. */
export function RecordHistory({ history, events = [], Title = "h2" }) {
  const lines = history.lines?.slice(0, RECORD_LINES) ?? [];
  const hasEvents = events.length > 0 && !lines.length && (history.error || history.lines);
  const told = (line) => ({ at: line.at, what: capitalize(line.verb), why: causeOf(line) });
  return html`
    <section>
      <${Title}>History${lines.length > 0 && html`<a href=${history.href}>All changes</a>`}<//>
      <${Restores} ...${history} isOfRecord />
      <${Events} events=${(hasEvents ? events : lines).map(told)} />
      ${!hasEvents && html`<${NoLines} ...${history} />`}
    </section>
  `;
}
