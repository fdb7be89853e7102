// What machines really use, as their agents say. No event tells of it, so the agents of the
// few nodes in sight are asked in turn: a browser has only six connections to a server, and
// agents that hang must not take them all.
import { sum } from "../format.js";
import { readUntil, sleep } from "./api.js";
import { redrawSoon } from "./redraw.js";

const REREAD_MS = 5000;
const ANSWER_MS_MAX = 10_000;
const LOOK_MS = 200;
const TOO_SLOW = "The node's agent does not answer.";

/** By node id: `{viewCount, dueAt, usage, problem}`. */
const watched = new Map();
let isAsking = false;

/** `{usage}` or `{problem}`; neither before the first answer. */
export const usageOf = (id) => watched.get(id) ?? {};

/** Keep a node's use current until the function that this returns is called. */
export function watchUsage(id) {
  const entry = watched.get(id) ?? { viewCount: 0, dueAt: 0 };
  watched.set(id, entry);
  entry.viewCount++;
  if (!isAsking) askInTurn();
  return () => --entry.viewCount || watched.delete(id);
}

async function askInTurn() {
  isAsking = true;
  while (watched.size) {
    const [[id, entry]] = [...watched].sort(([, a], [, b]) => a.dueAt - b.dueAt);
    if (document.hidden || entry.dueAt > performance.now()) {
      await sleep(LOOK_MS);
      continue;
    }
    const { usage, problem } = await ask(id);
    Object.assign(entry, { usage, problem, dueAt: performance.now() + REREAD_MS });
    redrawSoon();
  }
  isAsking = false;
}

async function ask(id) {
  // Not `AbortSignal.timeout`, which would count against the server.
  const patience = new AbortController();
  const timer = setTimeout(() => patience.abort(), ANSWER_MS_MAX);
  try {
    const stats = await readUntil(patience.signal, "/v1/client/stats", { node_id: id }, {});
    return { usage: toUsage(stats ?? {}) };
  } catch (error) {
    return { problem: patience.signal.aborted ? TOO_SLOW : error.message };
  } finally {
    clearTimeout(timer);
  }
}

/** Each resource as `[used, total]`, in cores or MiB; what was not measured is left out. */
function toUsage({ CPU: cores, Memory: memory, AllocDirStats: disk }) {
  const inMebibytes = (used, total) => total > 0 && [used / 2 ** 20, total / 2 ** 20];
  return {
    cpu: cores?.length > 0 && [sum(cores, (one) => one.TotalPercent) / 100, cores.length],
    memory: inMebibytes(memory?.Used, memory?.Total),
    // As `df` counts: what the file system keeps back is no room for tasks.
    disk: inMebibytes(disk?.Used, disk?.Used + disk?.Available),
  };
}
