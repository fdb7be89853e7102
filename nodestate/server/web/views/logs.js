// A task's log, in one allocation or in all of a job: followed, searched and downloaded.
import { bytes, join, number, plural, shortId, some } from "../format.js";
import { html, useEffect, useMemo, useState } from "../html.js";
import { useStyle } from "../lazy.js";
import { allocationsOf, isLive, toAllocation } from "../live/fleet.js";
import {
  COLLECTED,
  collectLogs,
  FOLLOWED_MAX,
  MATCHES_MAX,
  mergedPieces,
  newProgress,
  READ_BYTES_MAX,
  READ_LOGS_MAX,
  searchLogs,
  whyUnread,
  withoutCodes,
} from "../live/logs.js";
import { redraw, redrawSoon } from "../live/redraw.js";
import { may } from "../live/session.js";
import { address, route, setParams } from "../route.js";
import { framedPieces, LINES_MAX, LogBox, NOTHING_YET, useLog } from "./log.js";
import { Choice, Filter, filterText, Select, useTicks } from "./parts.js";

useStyle("logs");

const TAIL_BYTES = 50_000;
/** Other allocations mean a new connection, which a deployment must not cause all the time. */
const RECHOOSE_MS = 3000;
const PROGRESS_MS = 250;
const REASONS_MAX = 3;
const FILE_KEPT_MS = 60_000;
const FOLLOW = { follow: true, origin: "end" };

const mayRead = (namespace) => may.inNamespace(namespace, "read-logs", "read-fs");
const refusal = () => html`<p class="dim">Your token may not read logs.</p>`;
const labelOf = (allocation) => `${allocation.group}[${allocation.slot}]`;

/** The log that the address names: `{task, type}`. */
const chosenLog = (tasks, fallback = tasks[0]) => ({
  task: tasks.includes(route.params.task) ? route.params.task : fallback,
  type: route.params.type === "stderr" ? "stderr" : "stdout",
});

export function AllocationLogs({ record, tasks, named }) {
  if (!mayRead(record.Namespace)) return refusal();
  const log = chosenLog(tasks, named || undefined);
  const query = { ...log, ...FOLLOW, offset: TAIL_BYTES };
  return html`
    <${Choices} tasks=${tasks} log=${log} />
    <${Logs}
      key=${log.task + log.type}
      name="${record.JobID}-${shortId(record.ID)}"
      log=${log}
      allocations=${[toAllocation(record)]}
      open=${(signal) => framedPieces(`/v1/client/fs/logs/${record.ID}`, query, signal)}
    />
  `;
}

export function JobLogs({ job, record }) {
  const namesIn = (group) => group.Tasks.map((task) => task.Name);
  const tasks = [...new Set(record.TaskGroups.flatMap(namesIn))];
  const log = chosenLog(tasks);
  const ticks = useTicks(RECHOOSE_MS);
  const allocations = useMemo(() => {
    const groups = record.TaskGroups.filter((one) => namesIn(one).includes(log.task));
    const ranks = new Map(groups.map((one, position) => [one.Name, position]));
    const order = (a, b) =>
      isLive(b) - isLive(a) ||
      (isLive(a) && (ranks.get(a.group) - ranks.get(b.group) || a.slot - b.slot)) ||
      b.createIndex - a.createIndex ||
      (a.id < b.id ? -1 : 1);
    return allocationsOf(job.key)
      .filter((one) => ranks.has(one.group))
      .filter((one) => isLive(one) || one.createIndex >= job.createIndex) // not before a purge
      .sort(order);
  }, [ticks, log.task]);
  if (!mayRead(job.namespace)) return refusal();

  const ranges = [];
  for (let first = 0; first < allocations.length; first += FOLLOWED_MAX) {
    const last = Math.min(first + FOLLOWED_MAX, allocations.length);
    const words = `Allocations ${number(first + 1)} to ${number(last)} of ${number(allocations.length)}`;
    ranges.push([String(first), words]);
  }
  const from = ranges.some(([key]) => key === route.params.from) ? route.params.from : "0";
  const followed = allocations.slice(Number(from), Number(from) + FOLLOWED_MAX);
  const query = { ...log, ...FOLLOW, offset: Math.floor(TAIL_BYTES / followed.length) };
  const range = html`
    <${Select} label="Followed" options=${ranges} value=${from} onChoose=${(from) => setParams({ from })} />
  `;
  const logs = html`
    <${Logs}
      key=${[log.task, log.type, from].join()}
      name=${job.name}
      log=${log}
      allocations=${allocations}
      followed=${followed}
      open=${(signal) => mergedPieces(followed, query, signal)}
    />
  `;
  return html`
    <${Choices} tasks=${tasks} log=${log}>${ranges.length > 1 && range}<//>
    ${allocations.length ? logs : html`<p class="dim">No allocation has this task.</p>`}
  `;
}

function Choices({ tasks, log, children }) {
  return html`
    <div class="choices log-choices">
      <${Choice}
        label="task"
        options=${tasks}
        value=${log.task}
        onChoose=${(task) => setParams({ task })}
      />
      <${Choice}
        label="log"
        options=${["stdout", "stderr"]}
        value=${log.type}
        onChoose=${(type) => setParams({ type })}
      />
      ${children}
    </div>
  `;
}

/**
 * A search or a download, one at a time: `[reading, start, stop]`. `reading` is null, or
 * the progress with `isDone` and what `start` was given.
 */
function useReading(allocations) {
  const [reading, setReading] = useState(null);
  useEffect(() => {
    if (!reading) return;
    const stopped = new AbortController();
    const timer = setInterval(redrawSoon, PROGRESS_MS);
    reading
      .read(reading, stopped.signal)
      .catch((error) => stopped.signal.aborted || reportError(error))
      .then(() => {
        clearInterval(timer);
        reading.isDone = true;
        redraw();
      });
    return () => stopped.abort();
  }, [reading]);
  const start = (what) => setReading({ ...newProgress(allocations), ...what });
  return [reading, start, () => setReading(null)];
}

/** `followed` is there for a job: those of `allocations` whose logs `open` yields. */
function Logs({ name, log, allocations, followed, open }) {
  const [tries, setTries] = useState(0);
  const version = [tries, followed?.map((one) => one.id + one.status)].join();
  const live = useLog(open, version, true);
  const [reading, start, stop] = useReading(allocations);
  const text = filterText();
  useEffect(() => void (reading?.text && reading.text !== text && stop()), [text]);

  function search(event) {
    event.preventDefault();
    if (text) start({ text, read: (...rest) => searchLogs(log, text, ...rest) });
  }
  async function download(progress, signal) {
    const titleOf = followed && ((one) => `${one.name} ${one.id} on ${one.nodeName}`);
    const file = await collectLogs(log, titleOf, progress, signal);
    progress.isSaved = progress.failures.size < progress.wanted.length;
    if (progress.isSaved) save(file, `${name}.${log.task}.${log.type}.log`);
  }

  const isFound = reading?.text === text;
  const matches = (line) => withoutCodes(line.text).toLowerCase().includes(text);
  const { lines: all } = live.tail;
  const lines = isFound ? (reading.lines ?? []) : text ? all.filter(matches) : all;
  const sourceOf = (one) => html`
    <a tabindex="-1" href=${address(["allocations", one.id], log)}>
      ${labelOf(one)}<i> ${shortId(one.id)}</i>
    </a>
  `;
  const row = (line) =>
    followed
      ? html`${sourceOf(line.source)}<span>${marked(line.text, text)}</span>`
      : marked(line.text, text);
  const nothing = text ? "None of the latest lines has this text." : NOTHING_YET;
  const problem = followed ? live.problem : whyUnread(allocations[0], live.problem);
  const isBusy = reading && !reading.isDone;
  const failures = new Map([
    ...(isFound ? [] : live.failures),
    ...(reading?.failures ?? []),
  ]);
  const retry = html`<button class="link" onClick=${() => setTries(tries + 1)}>Try again</button>`;
  return html`
    <form class="log-tools" role="search" aria-label="Log" onSubmit=${search}>
      <${Filter} label="Find in the log" />
      ${text && !isFound && html`<button class="button">Search further back</button>`}
      ${
        (isBusy || isFound) &&
        html`<button type="button" class="button" onClick=${stop}>${isBusy ? "Cancel" : "Follow again"}</button>`
      }
      <button type="button" class="button" onClick=${() => start({ read: download })}>
        Download
      </button>
    </form>
    <${LogBox}
      label="Output"
      lines=${lines}
      row=${row}
      topic=${[text, isFound, isFound && reading.isDone].join()}
      note=${!isFound && (problem || (!lines.length && nothing))}
    />
    <div class="log-notes">
      <p class="dim" aria-live=${isBusy ? "off" : "polite"}>
        ${reading ? outcome(reading, allocations) : bounds(allocations, followed)}
      </p>
      <${Failures} failures=${failures}>${!reading && retry}<//>
    </div>
  `;
}

function bounds(allocations, followed) {
  const whose = followed
    ? ` of ${plural(followed.length, "allocation")}, as they arrive`
    : "";
  const count = Math.min(allocations.length, READ_LOGS_MAX);
  const each = `${bytes(READ_BYTES_MAX / count)}${count > 1 ? ` of each of ${number(count)}` : ""}`;
  return `The latest lines${whose}: up to ${number(LINES_MAX)}. Search and download reach back ${each}.`;
}

function outcome(reading, allocations) {
  const { wanted, done, cut, count = 0, text } = reading;
  const read =
    bytes(reading.bytes) + (wanted.length > 1 ? ` of ${plural(done, "log")}` : "");
  if (!reading.isDone) return `Reading: ${read} so far…`;
  const saved = reading.isSaved ? `Downloaded ${read}.` : "Nothing was downloaded.";
  const which = wanted.length > 1 ? `Of ${plural(cut, "log")}, only` : "Only";
  return join(
    [
      text ? `${plural(count, "line")} found in ${read}.` : saved,
      count > MATCHES_MAX && `The last ${number(MATCHES_MAX)} are shown.`,
      cut &&
        `${which} the last ${bytes(reading.bytesEach)} were read; “nodestate alloc logs” reads all.`,
      allocations.length > READ_LOGS_MAX &&
        `Allocations beyond the first ${number(READ_LOGS_MAX)} were not read.`,
    ],
    " ",
  );
}

/** Which logs could not be read, by reason. */
function Failures({ failures, children }) {
  const byReason = new Map();
  for (const [allocation, failure] of failures) {
    const reason = failure.replace(allocation.id, "…");
    if (!byReason.has(reason)) byReason.set(reason, new Set());
    byReason.get(reason).add(`${labelOf(allocation)} ${shortId(allocation.id)}`);
  }
  const collected = byReason.get(COLLECTED);
  byReason.delete(COLLECTED);
  const line = ([reason, names]) =>
    html`<p class="is-down">Not read, of ${some(names)}: ${reason}</p>`;
  const left = byReason.size - REASONS_MAX;
  return [
    collected && html`<p class="dim">Ended, and no log is kept: ${some(collected)}.</p>`,
    [...byReason].slice(0, REASONS_MAX).map(line),
    left > 0 && html`<p class="is-down">And ${plural(left, "other reason")}.</p>`,
    byReason.size > 0 && children,
  ];
}

/** Mark the first place of a lower-case text. */
function marked(line, text) {
  // "İ" is the one letter that is longer in lower case.
  const at = text ? line.replaceAll("İ", "I").toLowerCase().indexOf(text) : -1;
  if (at < 0) return line;
  const end = at + text.length;
  return html`${line.slice(0, at)}<mark>${line.slice(at, end)}</mark>${line.slice(end)}`;
}

function save(file, name) {
  const href = URL.createObjectURL(file);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(URL.revokeObjectURL, FILE_KEPT_MS, href);
}
