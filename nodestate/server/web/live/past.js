// Looking back: when nodes turned, and the nodes as they were at a moment. The server's
// history tells the turns before the lists were read, the event stream those since.
import { read, readPage, sleep } from "./api.js";
import { conditionOf, placeOf, stateOf } from "./fleet.js";
import { READ_CHANGES_MAX } from "./history.js";
import { readNodes } from "./nodelist.js";
import { redraw, redrawSoon } from "./redraw.js";
import { changesOf } from "./sentences.js";

const PAGES_MAX = 5;
const TURNS_MAX = 5000;
const TURN_MS = 1000;
const MOMENTS_MAX = 6;
const RETRY_MS = 5000;
export const RECENT_MAX = 12;
/** Of several changes, the last in this list gives their tick its hue. */
const SEVERITY = ["closed", "draining", "down"];
const FIELDS =
  "Name,Datacenter,NodePool,NodeClass,Address,Meta,Status,SchedulingEligibility,Drain," +
  "Conditions,External";

const nothingKnown = () => ({
  /** Oldest first: `{index, at, firstAt, count, sign}`, for all within a second. */
  turns: [],
  /** The latest nodes that turned while the page was open. */
  recent: [],
  /** `{index, at}` to which the server can go back; null until it has said so. */
  begins: null,
  error: null,
  /** From when on `turns` are complete. */
  turnsFrom: Infinity,
});
export const past = nothingKnown();
/** By the query that they were read with, the least recently used first. */
let moments = new Map();
let shown = null;
let isReading = false;

export function clearPast() {
  Object.assign(past, nothingKnown());
  moments = new Map();
  shown = null;
}

/** Add a turn to a list, as a part of its last one if that began within `ms`. */
export function addTurn(turns, turn, ms = TURN_MS) {
  const last = turns.at(-1);
  if (!last || turn.at - last.firstAt >= ms)
    return turns.push({ firstAt: turn.at, ...turn });
  if (SEVERITY.indexOf(turn.sign) > SEVERITY.indexOf(last.sign)) last.sign = turn.sign;
  last.count += turn.count;
  last.index = turn.index;
  last.at = Math.max(last.at, turn.at);
}

const looksAlike = (one, other) =>
  stateOf(one) === stateOf(other) &&
  one.SchedulingEligibility === other.SchedulingEligibility;

export function noteTurns({ Index: index, Details: details, Events: events }) {
  const at = Date.parse(details?.Time);
  for (const { Topic: topic, Type: type, Payload: payload, Previous: previous } of events) {
    if (topic !== "Node") continue;
    const isPurged = type === "NodeDeregistration";
    const sign = isPurged ? "closed" : stateOf(payload.Node);
    if (!isPurged && previous && looksAlike(previous, payload.Node)) continue;
    if (at) addTurn(past.turns, { index, at, sign, count: 1 });
    past.recent = [
      ...past.recent.slice(-RECENT_MAX),
      { id: payload.Node.ID, at: Date.now(), sign },
    ];
  }
  if (past.turns.length > TURNS_MAX) past.turnsFrom = past.turns.shift().at;
}

/** Put the turns up to `lastIndex` before those of the stream. */
export async function loadTurns(lastIndex, signal) {
  const changes = [];
  let next = lastIndex;
  for (let count = 0; next && count < PAGES_MAX;) {
    try {
      const query = { kind: "node", per_page: 200, next_token: next };
      const page = await readPage("/v1/history", query, signal);
      changes.push(...page.record.Entries.flatMap(changesOf));
      const { Index: index, Time: time } = page.record.TravelBegins;
      // Its time is rounded down, so the next millisecond is the first.
      Object.assign(past, { begins: { index, at: Date.parse(time) + 1 }, error: null });
      next = page.next > index && page.next;
      count++;
      if (changes.length >= READ_CHANGES_MAX) break;
    } catch (error) {
      if (signal.aborted) return;
      if (error.status) past.error = error;
      redrawSoon();
      if (error.status === 501) return;
      await sleep(RETRY_MS);
    }
  }
  const turns = [];
  for (const { index, at, sign, verb, unshown, fields } of changes.toReversed()) {
    // Of what is reported, only "read-only" and a driver change a node's state.
    const isMinor = /^(changed|registered|reported(?!.* read-only | driver ))/.test(verb);
    const isTurn = !isMinor || unshown || !fields;
    if (isTurn && index > past.begins.index)
      addTurn(turns, { index, at, sign, count: 1 + unshown });
  }
  past.turns = [...turns, ...past.turns];
  past.turnsFrom = next ? (changes.at(-1)?.at ?? Date.now()) : 0;
  redrawSoon();
}

/** The end of a millisecond, so that all entries of that millisecond count. */
export const timeParameter = (at) =>
  at ? new Date(at).toISOString().replace("Z", "999999Z") : "";

/** Between two turns all moments are the same index, and are read once. */
function queryAt(at) {
  const turn = past.turns.findLast((one) => one.firstAt <= at) ?? past.begins;
  const isBetween = turn && turn.at <= at && turn.at >= past.turnsFrom;
  return isBetween ? { at_index: turn.index } : { at: timeParameter(at) };
}

/**
 * Return `{at, nodes, error}` of a moment, or while that is being read of the moment that
 * was shown last, if any. One is read at a time: the redraw after it asks for the next.
 */
export function fleetAt(at) {
  if (!at) return (shown = null);
  const query = queryAt(at);
  const key = JSON.stringify(query);
  const moment = moments.get(key);
  if (moment) {
    moments.delete(key);
    moments.set(key, moment);
    shown = { ...moment, at };
  } else if (!isReading) readMoment(key, query, at);
  return shown;
}

async function readMoment(key, query, at) {
  isReading = true;
  const kept = moments;
  const startedAt = performance.now();
  const moment = { nodes: new Map() };
  try {
    const readWith = (wanted) => read("/v1/nodes", { ...wanted, ...query });
    for (const raw of await readNodes(FIELDS, readWith)) {
      const meta = raw.Meta ?? {};
      const { state, isOpen } = conditionOf(raw);
      moment.nodes.set(raw.ID, { id: raw.ID, ...placeOf(raw), meta, state, isOpen });
    }
  } catch (error) {
    moment.error = error;
    setTimeout(() => moments.delete(key), RETRY_MS);
  }
  kept.set(key, moment);
  if (kept.size > MOMENTS_MAX) kept.delete(kept.keys().next().value);
  if (kept === moments) shown = { ...moment, at };
  redraw();
  // The server rebuilds a table for each: it gets as long a rest.
  await sleep(performance.now() - startedAt);
  isReading = false;
  redraw();
}
