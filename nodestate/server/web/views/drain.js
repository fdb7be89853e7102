// A drain's preview and its progress are the same picture: a square for each allocation,
// and what it waits for.
import { join, plural, sum, when } from "../format.js";
import { html, useState } from "../html.js";
import { CURRENT } from "../live/api.js";
import { fleet, liveCountOn } from "../live/fleet.js";
import { timeParameter } from "../live/past.js";
import { ActionForm, REASON_CHARACTERS_MAX, useNodeChange } from "./actions.js";
import { askServers, usePolled } from "./asking.js";
import { Checkbox, Choice, Paged, Squares, useRecord, useTicks } from "./parts.js";

const DEADLINES_NS = {
  "after 10 min": 600e9,
  "after 1 h": 3600e9,
  never: 0,
  "at once": -1,
};

/** For each `WaitsFor` of the API, the kind of square and the words; in this order. */
const WAITS = {
  room: ["stuck", () => "no other node fits"],
  deadline: ["stuck", () => "at the deadline"],
  receiver: ["stuck", () => "no node can receive its disk"],
  disk: ["finishing", () => "its disk is yet to be copied"],
  max_parallel: ["queued", (group) => `${group.MaxParallel} at a time`],
  health: ["queued", () => "once others are healthy"],
  finish: ["finishing", () => "ends by itself"],
  last: ["last", () => "last"],
  ignored: ["staying", () => "stays"],
};

/** For each `Lacks` of a copy, and each `Gap` of a preview, the class and the words. */
const LACKS = {
  room: ["is-down", "finds no room"],
  health: ["dim", "is not healthy yet"],
  unhealthy: ["is-down", "is unhealthy"],
  failed: ["is-down", "has failed"],
  given_up: ["is-down", "has failed for good"],
};
const GAPS = {
  outage: ["is-down", () => "outage"],
  fewer: ["is-closed", (one) => `drops from ${one.Before} instances to ${one.Least} during the move`],
  interrupted: ["is-closed", () => "interrupted unless finished"],
  none: ["dim", (one) => (one.Advice ? "gap possible" : "no gap")],
};

const movingIn = (group) => group.Moving.length + group.Next.length;
const stuckIn = (group) =>
  WAITS[group.WaitsFor]?.[0] === "stuck" ? group.Waiting.length : 0;
export const leavingIn = (group) =>
  movingIn(group) + (group.WaitsFor === "ignored" ? 0 : group.Waiting.length);

/** A preview has the server rehearse the drain, which is too much work for each event. */
const PREVIEW_REREAD_MS = 15_000;
/** Jobs that the token cannot see send no event. */
const PROGRESS_REREAD_MS = 3000;
const REASONS_MAX = 3;
const GAPS_AT_FIRST = 5;
const BEFORE_DRAIN = "(for a drain)";
const CLOSED_NODES = {
  filter: 'SchedulingEligibility == "ineligible"',
  fields: "Events,DrainStrategy,LastDrain",
};
const FLAG = / \(-[a-z-]+\)/;

export function DrainProgress({ node }) {
  const version = [node.index, fleet.workVersion, useTicks(PROGRESS_REREAD_MS)].join();
  const { record } = useRecord(`/v1/node/${node.id}/drain`, {}, version);
  return html`<${Plan} plan=${record} />`;
}

/** Whether other nodes have room, by a preview of the API. */
export function Room({ preview }) {
  if (preview?.Fits) return html`<p class="dim">Other nodes have room for what moves.</p>`;
  if (!preview?.NoRoom) return html`<p class="dim">Room on other nodes is not checked.</p>`;
  const reasons = preview.Allocations.filter((one) => one.Reason).map(
    (one) => `${one.JobID}: ${one.Reason}`,
  );
  const lack = preview.Allocations.some((one) => one.RuledOut) ? "node that fits" : "room";
  const row = (reason) => html`<p class="dim">${reason}</p>`;
  return html`
    <div>
      <p class="is-down">${plural(preview.NoRoom, "allocation")} would find no ${lack}.</p>
      ${[...new Set(reasons)].slice(0, REASONS_MAX).map(row)}
    </div>
  `;
}

export function Gaps({ preview }) {
  const row = (one) => {
    const [look, words] = GAPS[one.Gap] ?? ["dim", () => "gap not known"];
    const name = one.JobID ? `${one.JobID}, group ${one.TaskGroup}` : "a hidden job";
    return html`<div>
      <p class=${look}>${name}: ${words(one)}</p>
      ${one.Advice && html`<p class="dim">${one.Advice.replace(FLAG, "")}</p>`}
    </div>`;
  };
  return html`<${Paged} items=${preview?.Groups ?? []} step=${GAPS_AT_FIRST} row=${row} />`;
}

/** Returns the `DrainSpec` that is chosen, and the fields of a form that choose it. */
export function useDrainSpec() {
  const [deadline, setDeadline] = useState("after 1 h");
  const [keepsSystemJobs, setKeepsSystemJobs] = useState(false);
  const [startsFirst, setStartsFirst] = useState(false);
  const hasTime = DEADLINES_NS[deadline] >= 0;
  const fields = html`
    <${Choice}
      look="segments"
      label="Stop what is left"
      options=${Object.keys(DEADLINES_NS)}
      value=${deadline}
      onChoose=${setDeadline}
    />
    ${hasTime && html`<${Checkbox} label="Start replacements first" checked=${startsFirst} onChange=${setStartsFirst} />`}
    <${Checkbox}
      label="Leave system jobs running"
      checked=${keepsSystemJobs}
      onChange=${setKeepsSystemJobs}
    />
  `;
  const spec = { Deadline: DEADLINES_NS[deadline], IgnoreSystemJobs: keepsSystemJobs };
  // Without the key, a drain that is under way keeps starting first. `false` would stop its work.
  return [startsFirst && hasTime ? { ...spec, StartFirst: true } : spec, fields];
}

/** A version for `useRecord` that changes with the nodes and their work, and now and then. */
export function usePreviewVersion(nodes) {
  const states = nodes.map(({ id, status }) => `${status} ${liveCountOn(id)}`);
  return [useTicks(PREVIEW_REREAD_MS), ...states].join();
}

/**
 * The `consent` to a drain, from the `answer` of `useRecord` and the `preview` in it.
 * Batch work is not counted: on busy nodes it comes and goes faster than anybody reads.
 */
export function drainConsent(answer, preview) {
  if (answer.isOutdated || !(answer.record || answer.error)) return null;
  const lasting = preview?.Allocations.filter((one) => one.JobType !== "batch");
  const gaps = new Set(preview?.Groups?.map((one) => one.Gap));
  const withoutRoom = lasting?.filter((one) => one.Fate === "no_room");
  const counts = [lasting?.length, withoutRoom?.length];
  return JSON.stringify([counts, preview?.NoRoom > 0, [...gaps].sort()]);
}

/**
 * "1 will stop, 2 will wait": for a button, what becomes of the work that has nowhere to go.
 * `groups` are those of one node's plan, which also has the work that waits for other reasons.
 */
export function drainWarning(preview, groups = []) {
  const isStopped = (one) => one.Fate === "no_room" && one.Leaves === "soon";
  const stopping = preview?.Allocations.filter(isStopped).length ?? 0;
  const waiting = Math.max(sum(groups, stuckIn), (preview?.NoRoom ?? 0) - stopping);
  return join([stopping && `${stopping} will stop`, waiting && `${waiting} will wait`]);
}

/** Returns the `drainWarning` of a drain, its preview, and its `consent`. */
export function usePreview(node, spec) {
  const asked = { deadline: spec?.Deadline, ignore_system_jobs: spec?.IgnoreSystemJobs };
  const answer = useRecord(
    spec && `/v1/node/${node.id}/drain`,
    { ...asked, start_first: spec?.StartFirst, room: true, ...CURRENT },
    usePreviewVersion([node]),
  );
  const { record: plan, error } = answer;
  const warning = drainWarning(plan?.Preview, plan?.Groups);
  const preview = html`<${Plan} plan=${plan} error=${error} />`;
  return [warning, preview, drainConsent(answer, plan?.Preview)];
}

export function DrainForm({ node, onClose }) {
  const change = useNodeChange([node]);
  const [spec, fields] = useDrainSpec();
  const [warning, preview, consent] = usePreview(node, spec);
  return html`
    <${ActionForm}
      submit=${warning ? `Drain anyway, ${warning}` : `Drain ${node.name}`}
      consent=${consent && `${node.status} ${consent}`}
      obstacle=${node.isDraining && "It is draining already."}
      reasonHint="kernel upgrade"
      run=${(reason, write) => change(write, node, "drain", { DrainSpec: spec, Reason: reason })}
      done="${node.name} began to drain."
      onClose=${onClose}
    >
      ${preview} ${fields}
    <//>
  `;
}

/** The reason of the closing with which a drain of several nodes begins. */
export function reasonBeforeDrain(reason) {
  const kept = reason.slice(0, REASON_CHARACTERS_MAX - BEFORE_DRAIN.length - 1);
  return join([kept.toWellFormed(), BEFORE_DRAIN], " ");
}

const lastClosing = (record) =>
  record.Events?.findLast((one) => /ineligible|strategy set/.test(one.Message));
const closingReason = (record) => lastClosing(record)?.Details?.reason;

/** The path of the node's record just before the drain that keeps it closed; else false. */
function pathBeforeDrain(record) {
  const isDrained = /strategy set/.test(lastClosing(record)?.Message);
  const drain = record.DrainStrategy ?? (isDrained ? record.LastDrain : null);
  const startedAt = Date.parse(drain?.StartedAt);
  return startedAt > 0 && `/v1/node/${record.ID}?at=${timeParameter(startedAt - 1)}`;
}

/** Whether the node was open, or closed only for its drain; `before` is its record of then. */
function wasOpen(before) {
  if (!before || before.Holds?.length) return false;
  const isClosedForDrain = Boolean(closingReason(before)?.endsWith(BEFORE_DRAIN));
  return before.SchedulingEligibility === "eligible" || isClosedForDrain;
}

function pastWords(before, error) {
  if (error) return "The history does not say whether it was open before the drain.";
  if (!before) return "Asking whether it was open before the drain…";
  if (wasOpen(before)) return "It was open before the drain.";
  return `${join(["It was closed before the drain", closingReason(before)], ": ")}.`;
}

/**
 * Of closed `nodes`, returns those that are not known to have been open before their drain: a map
 * from the id to words that say so. It is null until that is read for these nodes and `version`.
 */
export function useClosedBeforeDrain(nodes, version) {
  const asked = [version, ...nodes.map((node) => node.id)].join();
  async function load(signal) {
    const query = { ...CLOSED_NODES, ...CURRENT };
    const records = await askServers(signal, "/v1/nodes", query).catch(() => []);
    const paths = new Map(records.map((one) => [one.ID, pathBeforeDrain(one)]));
    const words = new Map();
    async function readBefore({ id }) {
      if (!paths.has(id)) return words.set(id, "Why it is closed could not be read.");
      if (!paths.get(id)) return;
      const before = await askServers(signal, paths.get(id)).catch(() => null);
      if (!wasOpen(before)) words.set(id, pastWords(before, !before));
    }
    await Promise.all(nodes.map(readBefore));
    return { asked, words };
  }
  const { value } = usePolled(load, asked, Infinity);
  return value?.asked === asked ? value.words : null;
}

/** The node opens by default only if it is known to have been open before the drain. */
export function StopDrainForm({ node, record, onClose }) {
  const change = useNodeChange([node]);
  const path = record?.DrainStrategy && pathBeforeDrain(record);
  const { record: before, error } = useRecord(path, {}, 0);
  const [choice, setChoice] = useState(null);
  const isHeld = node.holds.length > 0;
  const opens = !isHeld && (choice ?? wasOpen(before));
  let effect = opens ? "is eligible again" : "stays ineligible";
  if (isHeld) effect += " because of its holds";
  const opening = html`
    <p class="dim">${pastWords(before, error)}</p>
    <${Checkbox} label="Open it to new work" checked=${opens} onChange=${setChoice} />
  `;
  return html`
    <${ActionForm}
      submit="Stop draining ${node.name}"
      consent=${before || error ? effect + JSON.stringify(record.DrainStrategy) : null}
      choices=${choice}
      obstacle=${!node.isDraining && "Its drain is over."}
      reasonHint="upgrade postponed"
      run=${(reason, write) => change(write, node, "drain", { MarkEligible: opens, Reason: reason })}
      done="${node.name} ${effect}."
      onClose=${onClose}
    >
      ${node.isDraining && html`<p>It ${effect}. What has moved does not come back.</p>`}
      ${node.isDraining && !isHeld && opening}
    <//>
  `;
}

export const previewWords = (error) =>
  error ? `No preview: ${error.message}` : "Asking what has to move…";

function Plan({ plan, error }) {
  if (!plan) return html`<div class="box dim">${previewWords(error)}</div>`;
  const rank = (group) => Object.keys(WAITS).indexOf(group.WaitsFor);
  const groups = plan.Groups.filter(
    (group) => movingIn(group) || group.Waiting.length || group.Drained,
  ).sort((a, b) => rank(a) - rank(b));
  const needsRoom = !plan.Draining && groups.some(leavingIn);
  const deadline = plan.Draining && plan.Deadline && when(Date.parse(plan.Deadline));
  return html`
    <div class="box">
      <strong aria-live="polite">${summary(plan)}</strong>
      ${groups.map(
        (group) => html`<${GroupRow} group=${group} isDraining=${plan.Draining} />`,
      )}
      ${needsRoom && html`<${Room} preview=${plan.Preview} />`}
      <${Gaps} preview=${plan.Preview} />
      ${deadline && html`<p class="faint">What is left at ${deadline} is stopped.</p>`}
    </div>
  `;
}

function summary(plan) {
  const leaving = sum(plan.Groups, leavingIn);
  const moving = sum(plan.Groups, movingIn);
  if (!leaving) return plan.Draining ? "Everything has left" : "Nothing has to move";
  if (plan.Draining) return join([`${leaving} still to go`, moving && `${moving} moving`]);
  const all = `${plural(leaving, "allocation")} will leave`;
  if (moving === leaving) return `${all} now`;
  return moving ? `${all}: ${moving} now, ${leaving - moving} later` : `${all} later`;
}

function GroupRow({ group, isDraining }) {
  const moving = movingIn(group);
  const waiting = group.Waiting.length;
  const [kind, words] = WAITS[group.WaitsFor] ?? ["queued", () => group.WaitsFor];
  const steps = [
    moving && `${moving} ${isDraining ? "moving" : "now"}`,
    waiting && words(group),
  ];
  return html`
    <div class="line">
      <span class="grow cut">
        ${group.JobID || "a hidden job"}
        <span class="faint">${` ${group.TaskGroup}`}</span>
      </span>
      <span class="right ${stuckIn(group) ? "is-down" : "dim"}">
        ${join(steps, ", then ") || "gone"}
      </span>
      <${Squares} counts=${{ gone: group.Drained, moving, [kind]: waiting }} />
    </div>
    ${group.Outgoing?.map(copies)}
  `;
}

function copies({ FromID, ID, NodeName, Lacks, Cause }) {
  const [look, words] = LACKS[Lacks] ?? ["dim", "has not started"];
  const copy = join(["its copy", ID.slice(0, 8), NodeName && `on ${NodeName}`, words], " ");
  const old = FromID.slice(0, 8) || "One";
  return html`<p class=${look}>${old} keeps running; ${join([copy, Cause], ": ")}</p>`;
}
