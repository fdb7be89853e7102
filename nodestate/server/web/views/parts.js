// Small components and hooks that several views use.
import { number, some, when } from "../format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../html.js";
import { readUntil, sleep } from "../live/api.js";
import {
  failuresOf,
  fleet,
  hasFailed,
  isLive,
  MISSING_DRIVERS,
  whyUnplaced,
} from "../live/fleet.js";
import { isStreamOverdue, lags } from "../live/servers.js";
import { copiedIndex, session } from "../live/session.js";
import { SIGNS } from "../map/paint.js";
import { allocationLink, route, setParams } from "../route.js";

const REREAD_MS = 500;
const RETRY_MS = 2000;
const SQUARES_MAX = 24;

/**
 * Read a record, and again whenever `version` has changed or the server failed.
 * Behind a proxy, the server may lack entries that the page's copy has. The record is then read
 * again too, and counts in `lags` until an answer has those entries.
 * `options` are those of `readUntil`. Returns `{record, error}`; without a path, neither.
 * `isOutdated` marks the answer to an earlier `query` or `options`, shown until the next comes.
 * `isLatest` marks one that was asked for at the present `version`.
 * Unlike a blocking query it holds no connection open.
 */
export function useRecord(path, query, version, options = {}) {
  const [result, setResult] = useState({});
  const wanted = useRef();
  const asked = JSON.stringify([query, options]);
  wanted.current = `${fleet.copyVersion} ${version}`;
  useEffect(() => {
    if (!path) return;
    const unmounted = new AbortController();
    const { signal } = unmounted;
    // An agent's answer is of no entry, and may take minutes.
    const isOfLog = !path.startsWith("/v1/client/");
    // The page follows no events of variables, and each read of their values is audited.
    const hasEvents = isOfLog && !path.startsWith("/v1/var");
    /** The last entry that the answer in sight has; null before the first answer. */
    let shownIndex = null;
    async function keepCurrent() {
      for (let shown = null; !signal.aborted; await sleep(REREAD_MS)) {
        if (document.hidden) continue;
        const index = isOfLog ? copiedIndex() : 0;
        const lag = { index, at: Math.min(Date.now(), session.heardAt) };
        const noteLag = () => index && !lags.has(signal) && lags.set(signal, lag);
        // An overdue stream may yet bring an old change. So the record is as old as the stream,
        // until the record is read after the stream has caught up.
        const awaitsStream = hasEvents && isStreamOverdue();
        const isDue = shown !== wanted.current || (lags.has(signal) && !awaitsStream);
        if (shownIndex !== null && (isDue || awaitsStream)) noteLag();
        if (!isDue) continue;
        shown = wanted.current;
        const startedAt = performance.now();
        let applied = Infinity;
        const onApplied = (own) => (applied = own);
        function show(answer) {
          if (signal.aborted) return;
          const hasEntries = applied >= Math.min(index, lags.get(signal)?.index ?? 0);
          if (hasEntries && !awaitsStream) lags.delete(signal);
          if (applied >= Math.min(index, shownIndex)) {
            shownIndex = applied;
            setResult({ path, asked, ...answer });
          }
          // On a slow link, the record may have changed again while its answer was under way.
          if (applied < index || shown !== wanted.current) noteLag();
        }
        try {
          const record = await readUntil(signal, path, query, { ...options, onApplied });
          show({ record, shown });
        } catch (error) {
          if (signal.aborted) return;
          if ([400, 403, 404, 413, 501].includes(error.status)) {
            show({ error });
          } else {
            shown = null;
            // What was read stays in sight while the servers fail.
            if (error.status)
              setResult((known) => (known.record ? known : { path, asked, error }));
            await sleep(error.status ? RETRY_MS : 0);
          }
        }
        // A long answer that keeps changing must not keep the server busy.
        await sleep(Math.min(RETRY_MS, 2 * (performance.now() - startedAt)));
      }
    }
    keepCurrent();
    return () => {
      unmounted.abort();
      lags.delete(signal);
    };
  }, [path, asked]);
  if (result.path !== path) return {};
  const isLatest = result.shown === wanted.current;
  return { ...result, isOutdated: result.asked !== asked, isLatest };
}

/** The first reason why a job has no place. The job is read only to name its drivers. */
export function UnplacedReason({ job }) {
  const [group, metrics] = Object.entries(failuresOf(job))[0] ?? [];
  const lacksDrivers = metrics?.ConstraintFiltered?.[MISSING_DRIVERS];
  const path = lacksDrivers && `/v1/job/${encodeURIComponent(job.name)}`;
  const { record } = useRecord(path, { namespace: job.namespace }, job.index);
  return metrics ? whyUnplaced(metrics, record, group)[0] : "waiting for the scheduler";
}

/**
 * Ask before typed text is dropped, while `isChanged`. Returns `close`, which calls `onClose`
 * unless the user keeps the text, and `markSaved`, after which nothing is asked.
 */
export function useUnsaved(isChanged, onClose) {
  const latest = useRef({});
  latest.current.isChanged = isChanged;
  const isAtStake = () => latest.current.isChanged && !latest.current.isSaved;
  const keeps = () => isAtStake() && !confirm("Drop what you have typed?");
  useLayoutEffect(() => {
    const unmounted = new AbortController();
    const { signal } = unmounted;
    addEventListener("leave", (event) => keeps() && event.preventDefault(), { signal });
    addEventListener("beforeunload", (event) => isAtStake() && event.preventDefault(), {
      signal,
    });
    return () => unmounted.abort();
  }, []);
  return {
    close: () => keeps() || onClose(),
    markSaved: () => (latest.current.isSaved = true),
  };
}

/** A version for `useRecord` that changes every `ms`: for what no event tells of. */
export function useTicks(ms) {
  const [ticks, setTicks] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => setTicks((count) => count + 1), ms);
    return () => clearInterval(timer);
  }, [ms]);
  return ticks;
}

/** What stands in the place of a record that `useRecord` does not have. */
export function Unread({ what, error }) {
  let text = error?.message ?? `Reading ${what}…`;
  if (error?.status === 403) text = `Your token may not read ${what}.`;
  return html`<p class="dim">${text}</p>`;
}

export const Ailments = ({ node }) => html`
  <p class="is-unhealthy prose">${node.waitedUntil ? `waited for until ${when(node.waitedUntil)}` : `unhealthy: ${some(node.ailments)}`}</p>
`;

export function Sign({ of }) {
  return html`
    <svg class="sign is-${of}" viewBox="0 0 12 12" aria-hidden="true">
      <path d=${SIGNS[of]} />
    </svg>
  `;
}

/** Details beside a view. They take the focus, and give it back when they are closed. */
export function Panel({ title, back, children }) {
  const heading = useRef();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    heading.current.focus();
    return () => opener.matches("input") || opener.focus({ preventScroll: true });
  }, []);
  return html`
    <aside class="side panel" aria-label="Details">
      <header>
        <a class="back" href=${back} aria-keyshortcuts="Escape">← Back</a>
        <h2 tabindex="-1" ref=${heading}>${title}</h2>
      </header>
      ${children}
    </aside>
  `;
}

/** The head of a record's page. `trail` leads to it, each step `[title, address]`. */
export function Heading({ trail, title, children }) {
  const step = ([text, href], position) => html`
    <a href=${href} aria-keyshortcuts=${position === trail.length - 1 ? "Escape" : null}>
      ${text}
    </a>
  `;
  return html`
    <header>
      <div class="trail">${trail.map(step)}</div>
      <h1>${title}</h1>
      ${children}
    </header>
  `;
}

/** The parts of a record's page, each `[title, address]`. */
export function Tabs({ tabs, current }) {
  const tab = ([title, href]) => html`
    <a href=${href} aria-current=${title === current && "page"}>${title}</a>
  `;
  return html`<nav class="tabs" aria-label="Parts">${tabs.map(tab)}</nav>`;
}

/** The parameter `q` of the address in lower case, and the field that sets it. */
export const filterText = () => (route.params.q ?? "").trim().toLowerCase();

export function Filter({ label }) {
  return html`
    <input
      type="search"
      aria-label=${label}
      placeholder=${label}
      value=${route.params.q ?? ""}
      onInput=${(event) => setParams({ q: event.target.value, before: "" }, { replace: true })}
    />
  `;
}

/** A time in the address, in Unix milliseconds; 0 if it is none. */
export const timeIn = (name) =>
  /^\d{1,13}$/.test(route.params[name]) ? Number(route.params[name]) : 0;

/** A day and a time of day, in the browser's zone. */
export function TimeField({ label, value, onChoose, ...props }) {
  const input = useRef();
  useLayoutEffect(() => {
    // While a year is typed, it is no time yet: that must not clear the field.
    if (document.activeElement === input.current) return;
    const local = new Date(value - new Date(value).getTimezoneOffset() * 60_000);
    input.current.value = value ? local.toISOString().slice(0, 16) : "";
  }, [value]);
  const onChange = ({ target }) => onChoose(Math.max(0, Date.parse(target.value) || 0));
  return html`
    <label class="time">
      ${label}
      <input type="datetime-local" class=${value ? "" : "faint"} max="2200-01-01T00:00" ref=${input} onChange=${onChange} ...${props} />
    </label>
  `;
}

/** One of many options, each `[value, words]`. */
export function Select({ label, options, value, onChoose }) {
  return html`
    <select aria-label=${label} value=${value} onChange=${(event) => onChoose(event.target.value)}>
      ${options.map(([key, words]) => html`<option value=${key}>${words}</option>`)}
    </select>
  `;
}

/** Users' text as it is, in a box that scrolls. */
export function Source({ label, text }) {
  return html`
    <pre class="source" role="region" aria-label=${label} tabindex="0">${text}</pre>
  `;
}

export function Blank({ title, children }) {
  return html`
    <div class="blank">
      <h1>${title}</h1>
      ${children}
    </div>
  `;
}

/** A command to copy. Without HTTPS there is no clipboard, and it is only selected. */
export function Command({ text }) {
  const code = useRef();
  const [label, setLabel] = useState("Copy");
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      setLabel("Copied");
    } catch {
      getSelection().selectAllChildren(code.current);
      setLabel("Selected");
    }
  }
  return html`
    <div class="command">
      <code ref=${code}>${text}</code>
      <button class="button" onClick=${copy}>${label}</button>
    </div>
  `;
}

/** One of a few options, all in sight. */
export function Choice({ label, options, value, onChoose, look = "choice", children }) {
  const button = (option) => html`
    <button
      type="button"
      aria-pressed=${option === value}
      onClick=${() => onChoose(option)}
    >
      ${option}
    </button>
  `;
  return html`
    <div class=${look} role="group" aria-label=${label}>
      <span>${label}</span>
      <div>${options.map(button)}${children}</div>
    </div>
  `;
}

export function Checkbox({ label, checked, onChange }) {
  return html`
    <label class="checkbox">
      <input
        type="checkbox"
        checked=${checked}
        onChange=${(event) => onChange(event.target.checked)}
      />
      ${label}
    </label>
  `;
}

/** A long list, `step` items at a time. */
export function Paged({ items, step, row }) {
  const [limit, setLimit] = useState(step);
  const left = items.length - limit;
  return html`
    ${items.slice(0, limit).map(row)}
    ${
      left > 0 &&
      html`
        <button class="more" onClick=${() => setLimit(limit + step)}>
          ${number(left)} more
        </button>
      `
    }
  `;
}

/** A bar of parts: `parts` maps a class to its amount. */
export function Bar({ parts, total }) {
  const part = ([kind, amount]) =>
    amount > 0 &&
    html`<i class=${kind} style=${{ width: `${(100 * amount) / total}%` }} />`;
  return html`
    <span class="bar" aria-hidden="true">${Object.entries(parts).map(part)}</span>
  `;
}

/** A square for each allocation: `counts` maps a class to their number. */
export function Squares({ counts }) {
  const squares = ([kind, count]) =>
    Array.from({ length: Math.min(count, SQUARES_MAX) }, () => html`<i class=${kind} />`);
  return html`
    <span class="squares" aria-hidden="true">${Object.entries(counts).map(squares)}</span>
  `;
}

/** `facts` is an object, or a list of pairs. Those without a value are left out. */
export function Facts({ facts }) {
  const fact = ([name, value]) => html`
    <dt>${name}</dt>
    <dd>${value}</dd>
  `;
  return html`
    <dl>
      ${(Array.isArray(facts) ? facts : Object.entries(facts))
        .filter(([, value]) => value)
        .map(fact)}
    </dl>
  `;
}

/** For `Facts`, which leaves empty values out: a key without a value is a tag. */
export const metaFacts = (meta) =>
  Object.entries(meta ?? {}).map(([key, text]) => [key, text || "–"]);

/** Events of one record, each `{at, what, why}`. */
export function Events({ events }) {
  const item = ({ at, what, why }) => html`
    <li>
      <span>${what}</span>
      <time>${at > 0 && when(at)}</time>
      ${why && html`<p class="dim">${why}</p>`}
    </li>
  `;
  return html`
    <ol class="events">
      ${events.map(item)}
    </ol>
  `;
}

export function AllocationList({ allocations, noteOf }) {
  const row = (allocation) => html`
    <a key=${allocation.id} class="line" href=${allocationLink(allocation.id)}>
      <span class="grow cut ${isLive(allocation) ? "" : "faint"}">${allocation.name}</span>
      ${
        allocation.status !== "running" &&
        html`
          <span class=${hasFailed(allocation) ? "is-down" : "dim"}>
            ${allocation.status}
          </span>
        `
      }
      <span class="note cut">${noteOf(allocation)}</span>
    </a>
  `;
  return html`<${Paged} items=${allocations} step=${12} row=${row} />`;
}
