// Reads the server's history, the newest first, and keeps what was read current.
import { sum } from "../format.js";
import { readPage, sleep } from "./api.js";
import { fleet } from "./fleet.js";
import { changesOf, isRoutine, isVerb, toLines } from "./sentences.js";

const PAGES_MAX = 4;
const ENTRIES_PER_LINE = 4;
const CHANGES_MAX = 20_000;
/** No further page is read after so many changes: one entry may have thousands of nodes. */
export const READ_CHANGES_MAX = 4000;
const WAIT = "10s";
const LOOK_MS = 200;
const RETRY_MS = 2000;
/** The server compares the records of each change that it sends: a busy one is asked less. */
const REST_MS_PER_CHANGE = 10;
/** After a rack has failed in one entry, the next news must not wait for long. */
const REST_MS_PER_ENTRY_MAX = 500;
const REST_MS_MAX = 10_000;

/**
 * Call `show({lines, next, known, error})` until `signal` aborts. `known` is what the server
 * says of its reach and of restores, and `next` the token for older entries. With `version()` it reads again
 * when that changes, and holds no connection open; else it waits on the server.
 */
export async function followHistory(wanted, signal, show) {
  const { query, version, isPaused } = wanted;
  let read = null;
  let readVersion;
  let waits = false;
  let copyVersion;
  for (; !signal.aborted; await sleep(LOOK_MS)) {
    // The page has read the fleet anew, perhaps from a cluster with other indexes.
    if (copyVersion !== fleet.copyVersion && !isPaused()) {
      [read, copyVersion] = [null, fleet.copyVersion];
    }
    const isCurrent = read && (isPaused() || (version && version() === readVersion));
    if (isCurrent || document.hidden) continue;
    const asked = version?.();
    try {
      const after = read && {
        after_index: read.index,
        ...(waits && { index: read.index, wait: WAIT }),
      };
      const fresh = await readBack(wanted, { ...query, ...after }, signal);
      if (read && isPaused()) continue;
      if (read && !hasSameReach(fresh.known, read.known)) {
        read = null;
        continue;
      }
      const restMs = read ? fresh.restMs : 0;
      read = read && !fresh.next ? prepend(fresh, read) : fresh;
      [readVersion, waits] = [asked, !version];
      signal.throwIfAborted();
      show({ ...read, lines: linesOf(read) });
      if (query.next_token) return;
      await sleep(Math.min(restMs, REST_MS_MAX));
    } catch (error) {
      if (signal.aborted) return;
      if (error.status) show({ ...read, lines: read?.changes && linesOf(read), error });
      if (error.status === 501 || error.status === 403) return;
      waits = false;
      await sleep(RETRY_MS);
    }
  }
}

/** If not, entries have arrived or gone missing that the lines read so far do not tell of. */
const hasSameReach = (known, before) =>
  JSON.stringify(known.Gaps) === JSON.stringify(before.Gaps) &&
  known.Begins.Index >= before.Begins.Index;

const restMsAfter = (entry) =>
  Math.min(entry.Changes.length * REST_MS_PER_CHANGE, REST_MS_PER_ENTRY_MAX);

/** A large import may go on in entries that were not read: its line then `isCut`. */
function linesOf({ changes, next }) {
  const lines = toLines(changes);
  if (!next || changes.length < READ_CHANGES_MAX) return lines;
  const oldestIndex = changes.at(-1).index;
  for (const line of lines) {
    line.isCut = line.changes.length > 1 && line.changes.at(-1).index === oldestIndex;
  }
  return lines;
}

/** Each answer lists only the restores that concern its own entries. */
function withRestores(known, before) {
  const all = [...known.Restores, ...(before?.Restores ?? [])];
  const unique = new Map(all.map((one) => [one.Index, one]));
  return { ...known, Restores: [...unique.values()].sort((a, b) => b.Index - a.Index) };
}

function prepend(fresh, read) {
  const changes = [...fresh.changes, ...read.changes];
  const cut = changes[CHANGES_MAX]?.index;
  return {
    ...fresh,
    known: withRestores(fresh.known, read.known),
    index: Math.max(fresh.index, read.index),
    changes: cut ? changes.filter((one) => one.index > cut) : changes,
    next: cut ? String(cut) : read.next,
  };
}

/** Read pages until they fill `lineCount` lines, at most `PAGES_MAX` of them. */
async function readBack(wanted, { text = "", ...query }, signal) {
  const { lineCount, showsMinor, hidesRoutine } = wanted;
  const verb = isVerb(text) ? text : "";
  const isWanted = (one) =>
    (showsMinor || !one.isMinor) &&
    !(hidesRoutine && isRoutine(one)) &&
    [one.verb, one.name, one.who, one.why].join("\n").toLowerCase().includes(verb);
  const read = { changes: [], restMs: 0, next: query.next_token ?? "" };
  for (let left = PAGES_MAX; left; left--) {
    const page = { per_page: lineCount * ENTRIES_PER_LINE, next_token: read.next };
    const asked = { ...query, ...page, text: verb ? "" : text };
    const { record, index, next } = await readPage("/v1/history", asked, signal);
    const { Entries: entries, ...known } = record;
    await addFormerLeaders(entries, signal);
    read.index ??= Math.max(index, entries[0]?.Index ?? 0);
    const changes = entries.flatMap(changesOf);
    read.changes.push(...changes.filter(isWanted));
    read.restMs += sum(entries, restMsAfter);
    Object.assign(read, { known: withRestores(known, read.known), next });
    if (read.changes.length >= READ_CHANGES_MAX) break;
    if (!next || (!query.after_index && toLines(read.changes).length >= lineCount)) break;
  }
  return read;
}

/** An election names only its winner. Who led before is in the election before. */
async function addFormerLeaders(entries, signal) {
  const elections = entries.filter((entry) => entry.Counts.leader);
  if (!elections.length) return;
  const query = { kind: "leader", next_token: elections[0].Index, per_page: 200 };
  const { Entries: all } = (await readPage("/v1/history", query, signal)).record;
  for (const entry of elections) {
    entry.formerLeader = all.find((one) => one.Index < entry.Index)?.Changes[0].ID;
  }
}
