// One field that finds nodes, jobs, allocations, services and variables.
import { byName, plural, shortId } from "../format.js";
import { html, useEffect, useMemo, useRef, useState } from "../html.js";
import { readUntil, sleep } from "../live/api.js";
import { addressMatches, fleet, matchingMetaKey, nodeMatches } from "../live/fleet.js";
import { redraw } from "../live/redraw.js";
import { may } from "../live/session.js";
import {
  allocationLink,
  fleetLink,
  go,
  jobLink,
  nodeLink,
  serviceLink,
  variableLink,
} from "../route.js";
import { Sign } from "./parts.js";
import { firstSorted } from "./table.js";

const RESULTS_OF_A_KIND_MAX = 5;
const TYPING_PAUSE_MS = 150;
/** What the servers' fuzzy search takes. */
const ASKED_TEXT = /^.{2,256}$/u;
const LABEL = "Find a node, job, allocation, service or variable";

/** The map lights what matches while it is typed. */
export const search = { typed: "" };

addEventListener("signout", () => (search.typed = ""));

const shortestFirst = (a, b) => a.name.length - b.name.length || byName(a, b);
const first = (records, order = shortestFirst) =>
  firstSorted(records, RESULTS_OF_A_KIND_MAX, order);

/** What a node was found by. Names rank first, then whole values, then parts of values. */
function matchOf(node, text) {
  const rankOf = (value) => (value.toLowerCase() === text ? 1 : 2);
  if (node.name.toLowerCase().includes(text)) {
    return { node, rank: 0, note: node.datacenter };
  }
  if (addressMatches(node, text)) {
    return { node, rank: rankOf(node.address), note: node.address };
  }
  const key = matchingMetaKey(node, text);
  if (key === undefined) return { node, rank: 1, note: node.datacenter };
  return { node, rank: rankOf(node.meta[key]), note: `${key}: ${node.meta[key]}` };
}

const bestFirst = (a, b) => a.rank - b.rank || shortestFirst(a.node, b.node);

function find(typed) {
  if (!typed) return [];
  const text = typed.toLowerCase();
  const nodes = [...fleet.nodes.values()].filter((node) => nodeMatches(node, text));
  const matches = nodes.map((node) => matchOf(node, text));
  // Children would crowd out other jobs: they are found once their parent is typed out.
  const jobs = [...fleet.jobs.values()].filter(
    (job) =>
      job.name.toLowerCase().includes(text) && (!job.parentKey || text.includes("/")),
  );
  const allocations =
    text.length < 4
      ? []
      : [...fleet.allocations.values()].filter(({ id }) => id.startsWith(text));
  const results = [
    ...first(jobs).map(({ name, key, namespace }) => ({
      name,
      sign: "job",
      note: `job in ${namespace}`,
      href: jobLink(key),
    })),
    ...first(matches, bestFirst).map(({ node, note }) => ({
      name: node.name,
      sign: node.state,
      note,
      href: nodeLink(node.id),
    })),
    ...first(allocations).map(({ name, id }) => ({
      name,
      sign: "job",
      note: shortId(id),
      href: allocationLink(id),
    })),
  ];
  if (nodes.length > 1) {
    results.unshift({
      name: `Show the ${plural(nodes.length, "node")} with “${typed}”`,
      sign: "go",
      href: fleetLink({ q: typed }),
    });
  }
  return results.sort((a, b) => (b.name === typed) - (a.name === typed));
}

async function askForServices(signal) {
  if (!may.readJobs()) return [];
  const listed = await readUntil(signal, "/v1/services", { namespace: "*" }, {});
  return listed.flatMap(({ Namespace: namespace, Services: services }) =>
    services.map(({ ServiceName: name }) => ({
      name,
      sign: "job",
      note: `service in ${namespace}`,
      href: serviceLink(name, namespace),
    })),
  );
}

async function askForVariables(signal, text) {
  if (!may.withVariables("list") || !ASKED_TEXT.test(text)) return [];
  const body = { Text: text, Context: "vars" };
  const found = await readUntil(signal, "/v1/search/fuzzy", { namespace: "*" }, { body });
  return (found.Matches.vars ?? []).map(({ ID: name, Scope: [namespace] }) => ({
    name,
    sign: "job",
    note: `variable in ${namespace}`,
    href: variableLink(name, namespace),
  }));
}

/** The page has no copy of services and variables. Returns the results, and what to say without any. */
function useAsked(typed) {
  const [asked, setAsked] = useState({ typed: "", answers: [] });
  useEffect(() => {
    if (!typed) return setAsked({ typed, answers: [] });
    const outdated = new AbortController();
    const { signal } = outdated;
    sleep(TYPING_PAUSE_MS).then(async () => {
      if (signal.aborted) return;
      const answers = await Promise.allSettled([
        askForServices(signal),
        askForVariables(signal, typed),
      ]);
      if (!signal.aborted) setAsked({ typed, answers });
    });
    return () => outdated.abort();
  }, [typed]);
  const matches = ({ name }) => typed && name.toLowerCase().includes(typed.toLowerCase());
  const results = asked.answers.flatMap(({ value = [] }) => first(value.filter(matches)));
  if (asked.typed !== typed) return [results, "Searching…"];
  const hasFailed = asked.answers.some(({ reason }) => reason);
  return [
    results,
    hasFailed
      ? "Services or variables could not be searched."
      : `Nothing matches “${typed}”.`,
  ];
}

export function Search() {
  const input = useRef();
  const [position, setPosition] = useState(0);
  const typed = search.typed.trim();
  const versions = [
    typed,
    fleet.layoutVersion,
    fleet.metaVersion,
    fleet.healthVersion,
    fleet.jobs.size,
  ];
  const [asked, instead] = useAsked(typed);
  // What comes late goes last, so that Enter takes what the user has seen.
  const results = [...useMemo(() => find(typed), versions), ...asked];

  function type(text) {
    search.typed = text;
    setPosition(0);
    redraw();
  }

  function choose(event, result) {
    event.preventDefault();
    input.current.blur();
    go(result.href);
  }

  function onKeyDown(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step && results.length) {
      event.preventDefault();
      setPosition((position + step + results.length) % results.length);
    } else if (event.key === "Enter" && results[position]) {
      choose(event, results[position]);
    } else if (event.key === "Escape") {
      event.preventDefault();
      input.current.blur();
    }
  }

  const option = (result, own) => html`
    <li
      id="result-${own}"
      role="option"
      aria-selected=${own === position}
      onMouseDown=${(event) => choose(event, result)}
    >
      <${Sign} of=${result.sign} />
      <span class="grow cut">${result.name}</span>
      <span class="dim cut note">${result.note}</span>
    </li>
  `;
  return html`
    <div class="search" role="search">
      <input
        ref=${input}
        value=${search.typed}
        placeholder="Find a node, job, service…"
        autocomplete="off"
        spellcheck=${false}
        role="combobox"
        aria-label=${LABEL}
        aria-keyshortcuts="/"
        aria-controls="results"
        aria-expanded=${results.length > 0}
        aria-activedescendant=${results.length ? `result-${position}` : null}
        onInput=${(event) => type(event.target.value)}
        onBlur=${() => search.typed && type("")}
        onKeyDown=${onKeyDown}
      />
      <kbd aria-hidden="true">/</kbd>
      <ul
        id="results"
        class="results"
        role="listbox"
        aria-label="Results"
        hidden=${!results.length}
      >
        ${results.map(option)}
      </ul>
      ${
        typed &&
        !results.length &&
        html`<p class="results dim" role="status">${instead}</p>`
      }
    </div>
  `;
}
