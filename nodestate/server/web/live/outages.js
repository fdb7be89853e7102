// Turns the answer of /v1/nodes/outages into what a strip draws. Times are Unix milliseconds,
// and a period is `{start, end}`.
import { sum } from "../format.js";

/** A strip has at most so many bars of one kind, however many outages it shows. */
const SLOTS = 288;

export const toOutage = (raw) => ({
  nodeId: raw.NodeID,
  name: raw.Name,
  status: raw.Status,
  from: raw.From ? Date.parse(raw.From) : -Infinity,
  to: raw.To ? Date.parse(raw.To) : Infinity,
  isPurged: raw.Purged,
  isMaintenance: raw.Maintenance,
  maintenanceTo: Date.parse(raw.MaintenanceTo ?? raw.To) || Infinity,
  reason: raw.Reason,
  cause: raw.Cause,
  /** An external node's TTL also lapses when only its prober has stopped. */
  isLapsed: raw.External && raw.Cause === "ttl",
});

/** The outages that touch a period, each with the `start` and `end` of its part in it. */
export function within(outages, period) {
  const touching = outages.filter(({ to }) => to >= period.start);
  return touching.map((outage) => {
    // The servers' clocks may differ, so an outage may seem to end before it begins.
    const start = Math.min(Math.max(outage.from, period.start), period.end);
    const end = Math.max(Math.min(outage.to, period.end), start);
    return { ...outage, start, end };
  });
}

export const downMs = (outages) => sum(outages, ({ start, end }) => end - start);

/** Whether all of an outage, up to its `end`, was maintenance. */
export const isPlanned = (one) => one.isMaintenance && one.maintenanceTo >= one.end;

/** The parts of outages that were maintenance. */
export const planned = (outages) =>
  outages
    .filter((one) => one.isMaintenance && one.maintenanceTo >= one.start)
    .map((one) => ({ ...one, end: Math.min(one.end, one.maintenanceTo) }));

/** The other parts. */
export const unplanned = (outages) =>
  outages
    .filter((one) => !isPlanned(one))
    .map((one) =>
      one.isMaintenance ? { ...one, start: Math.max(one.start, one.maintenanceTo) } : one,
    );

export const lapses = (outages) => unplanned(outages).filter((one) => one.isLapsed);
export const failures = (outages) => unplanned(outages).filter((one) => !one.isLapsed);

/** For each slot of a period, the most nodes that were down at once. */
export function peaksOf(outages, period) {
  const slotMs = (period.end - period.start) / SLOTS;
  const slotOf = (at) => Math.min(SLOTS - 1, Math.floor((at - period.start) / slotMs));
  const steps = outages.flatMap(({ start, end }) => [
    { at: start, change: 1 },
    { at: end, change: -1 },
  ]);
  steps.sort((a, b) => a.at - b.at);
  const peaks = new Array(SLOTS).fill(0);
  let count = 0;
  let lastSlot = 0;
  for (const { at, change } of steps) {
    const slot = slotOf(at);
    peaks.fill(count, lastSlot + 1, slot + 1);
    count += change;
    peaks[slot] = Math.max(peaks[slot], count);
    lastSlot = slot;
  }
  return peaks;
}

/** Join neighbouring slots with the same peak into bars, each `{start, end, count}`. */
export function barsOf(outages, period) {
  const slotMs = (period.end - period.start) / SLOTS;
  const bars = [];
  for (const [slot, count] of peaksOf(outages, period).entries()) {
    const start = period.start + slot * slotMs;
    if (bars.at(-1)?.count !== count) bars.push({ start, count });
    bars.at(-1).end = start + slotMs;
  }
  return bars.filter(({ count }) => count > 0);
}
