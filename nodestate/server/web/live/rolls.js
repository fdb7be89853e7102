// The rolls of `nodestate node roll`, which keeps all its progress in its holds.
import { byName } from "../format.js";

const STEPS = new Map([
  ["drain", "being drained"],
  ["command", "at the command"],
  ["return", "coming back"],
  ["next", "next"],
]);

const STOPPED_STEPS = new Map([
  ["drain", "stopped at its drain"],
  ["command", "stopped at the command"],
  ["return", "stopped after the command"],
  ["next", "not begun"],
]);

/** How far a roll is with a held node; nothing for any other hold. */
export const stepOf = ({ Meta: meta }) =>
  meta?.choice && (meta.stopped ? STOPPED_STEPS : STEPS).get(meta.step);

/** Each hold of these nodes as `{node, hold}`. */
export const holdsOn = (nodes) =>
  [...nodes]
    .filter((node) => node.holds?.length)
    .sort(byName)
    .flatMap((node) => node.holds.map((hold) => ({ node, hold })));

/** `total` is 0 for a stored hold whose `Meta` has no count. */
export function rollsIn(holds) {
  const ofRolls = holds.filter(({ hold }) => stepOf(hold));
  return [...Map.groupBy(ofRolls, ({ hold }) => hold.Owner)].map(([owner, held]) => {
    const reached = ({ hold }) => Number(hold.Meta.reached_count) || 0;
    const latest = held.reduce((one, other) =>
      reached(other) > reached(one) ? other : one,
    );
    return {
      owner,
      held,
      reason: latest.hold.Reason,
      hasStopped: held.some(({ hold }) => hold.Meta.stopped),
      host: latest.hold.Meta.host,
      total: Number(latest.hold.Meta.total) || 0,
      done: Math.max(0, reached(latest) - held.length),
    };
  });
}
