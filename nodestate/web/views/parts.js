// Small components and hooks that several views use.
import { number, when } from "../format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../html.js";
import { read, sleep } from "../live/api.js";
import { hasFailed, isLive } from "../live/fleet.js";
import { SIGNS } from "../map/paint.js";
import { allocationLink } from "../route.js";

const REREAD_MS = 500;
const SQUARES_MAX = 24;

/**
 * Read a record, and again whenever `version` has changed or the server failed.
 * Returns `{record, error}`. Unlike a blocking query it holds no connection open.
 */
export function useRecord(path, query, version) {
  const [result, setResult] = useState({});
  const wanted = useRef();
  wanted.current = version;
  useEffect(() => {
    let isMounted = true;
    async function keepCurrent() {
      for (let shown = null; isMounted; await sleep(REREAD_MS)) {
        if (shown === wanted.current) continue;
        shown = wanted.current;
        try {
          const record = await read(path, query);
          if (isMounted) setResult({ record });
        } catch (error) {
          if (![400, 403, 404].includes(error.status)) shown = null;
          else if (isMounted) setResult({ error });
        }
      }
    }
    keepCurrent();
    return () => (isMounted = false);
  }, [path, JSON.stringify(query)]);
  return result;
}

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
        <h2 tabindex="-1" ref=${heading}>${title}</h2>
        <a class="icon" href=${back} aria-label="Close details" aria-keyshortcuts="Escape">
          ×
        </a>
      </header>
      ${children}
    </aside>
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
export function Choice({ label, options, value, onChoose, look = "choice" }) {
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
      <div>${options.map(button)}</div>
    </div>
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

export function Facts({ facts }) {
  const fact = ([name, value]) => html`
    <dt>${name}</dt>
    <dd>${value}</dd>
  `;
  return html`
    <dl>
      ${Object.entries(facts)
        .filter(([, value]) => value)
        .map(fact)}
    </dl>
  `;
}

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
