// The diff of two versions of a job: its changed fields, and the changed lines of a text.
import { plural } from "../format.js";
import { html, useMemo } from "../html.js";
import { Paged } from "./parts.js";

const CHANGES_AT_ONCE = 12;
const CONTEXT_LINES = 2;
/** Beyond this many pairs of lines, all between the first and the last change is shown. */
const LINE_PAIRS_MAX = 4_000_000;
const DURATION = /(Deadline|Delay|Disconnect|Grace|Interval|Splay|Stagger|Time|Timeout)$/;
const UNITS_NS = Object.entries({ h: 36e11, m: 6e10, s: 1e9, ms: 1e6, ns: 1 });
/** The field that tells a block from others of its kind. */
const LABELS = new Map([
  ["Affinity", "LTarget"],
  ["Artifact", "RelativeDest"],
  ["Check", "Name"],
  ["Constraint", "LTarget"],
  ["Device", "Name"],
  ["Dynamic Port", "Label"],
  ["Service", "Name"],
  ["Spread", "Attribute"],
  ["SpreadTarget", "Value"],
  ["Static Port", "Label"],
  ["Template", "DestPath"],
  ["Volume", "Name"],
  ["VolumeMount", "Destination"],
]);

function titleOf({ Name: kind, Fields: fields }) {
  const label = fields?.find((field) => field.Name === LABELS.get(kind));
  return label?.New || label?.Old ? `${kind} ${label.New || label.Old}` : kind;
}

/** Make one of each deleted entry and the first added one that has its name. */
function pair(entries, nameOf, merge) {
  const ofType = (type) => entries.filter((one) => one.Type === type);
  const added = Map.groupBy(ofType("Added"), nameOf);
  const successors = new Map(
    ofType("Deleted").map((one) => [one, added.get(nameOf(one))?.shift()]),
  );
  const taken = new Set(successors.values());
  return entries
    .filter((one) => !taken.has(one))
    .map((one) => (successors.get(one) ? merge(one, successors.get(one)) : one));
}

const mergeFields = ({ Old: before }, after) => ({
  ...after,
  Old: before,
  Type: before === after.New ? "None" : "Edited",
});

function mergeBlocks(before, after) {
  const both = (key) => [before[key] ?? [], after[key] ?? []].flat();
  const fields = pair(both("Fields"), (field) => field.Name, mergeFields);
  return { Name: after.Name, Fields: fields, Objects: both("Objects") };
}

/**
 * Flatten a diff into its changed fields, each with the blocks that it is in. As in Nomad,
 * the diff has a changed template, constraint or network as one deleted and one added.
 */
function changesIn(diff, path = []) {
  const fields = (diff.Fields ?? [])
    .filter((field) => field.Type !== "None")
    .map((field) => ({ ...field, path }));
  const blocks = pair(diff.Objects ?? [], titleOf, mergeBlocks);
  const parts = [diff.TaskGroups ?? [], diff.Tasks ?? []].flat();
  return [
    ...fields,
    ...blocks.flatMap((block) => changesIn(block, [...path, titleOf(block)])),
    ...parts.flatMap((part) => changesIn(part, [...path, part.Name])),
  ];
}

/** Return `[tag, line]` for each line of both texts, by their longest common subsequence. */
function compareLines(before, after) {
  const shortest = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shortest && before[head] === after[head]) head++;
  while (head + tail < shortest && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const [old, now] = [before, after].map((all) => all.slice(head, all.length - tail));
  const tagged = (tag, some) => some.map((line) => [tag, line]);
  const middle = [];
  let [i, j] = [0, 0];
  if (old.length * now.length <= LINE_PAIRS_MAX) {
    // `common[i][j]` is how many lines `old` from i on and `now` from j on have in common.
    const row = () => new Uint16Array(now.length + 1);
    const common = Array.from({ length: old.length + 1 }, row);
    for (let i = old.length - 1; i >= 0; i--) {
      for (let j = now.length - 1; j >= 0; j--) {
        common[i][j] =
          old[i] === now[j]
            ? common[i + 1][j + 1] + 1
            : Math.max(common[i + 1][j], common[i][j + 1]);
      }
    }
    while (i < old.length && j < now.length) {
      if (old[i] === now[j]) {
        middle.push(["span", old[i++]]);
        j++;
      } else if (common[i + 1][j] >= common[i][j + 1]) middle.push(["del", old[i++]]);
      else middle.push(["ins", now[j++]]);
    }
  }
  return [
    ...tagged("span", before.slice(0, head)),
    ...middle,
    ...tagged("del", old.slice(i)),
    ...tagged("ins", now.slice(j)),
    ...tagged("span", before.slice(before.length - tail)),
  ];
}

function changedLines(before, after) {
  const texts = [before, after];
  const ending = texts.every((text) => text.endsWith("\n")) ? -1 : undefined;
  const all = compareLines(...texts.map((text) => text.split("\n").slice(0, ending)));
  const isNearChange = (at) =>
    all
      .slice(Math.max(at - CONTEXT_LINES, 0), at + CONTEXT_LINES + 1)
      .some(([tag]) => tag !== "span");
  const runs = [];
  all.forEach(([tag, line], at) => {
    const kind = isNearChange(at) ? tag : "i";
    if (runs.at(-1)?.kind !== kind) runs.push({ kind, lines: [] });
    runs.at(-1).lines.push(line);
  });
  return runs.flatMap(({ kind: Tag, lines }) =>
    Tag === "i"
      ? html`<i>${plural(lines.length, "unchanged line")}</i>`
      : lines.map((line) => html`<${Tag}>${line}<//>`),
  );
}

function Lines({ before, after }) {
  const lines = useMemo(() => changedLines(before, after), [before, after]);
  return html`<code class="by-line">${lines}</code>`;
}

/** A value as a job file has it: durations have a unit. A driver's fields stay as they are. */
function asWritten(path, name, text) {
  const isFree = path.includes("Config") || path.includes("Policy");
  if (isFree || !DURATION.test(name) || !/^[1-9]\d{0,14}$/.test(text)) return text || '""';
  const [unit, size] = UNITS_NS.find(([, ns]) => text % ns === 0);
  return `${text / size}${unit}`;
}

function Values({ path, Name: name, Type: type, Old: before, New: after }) {
  if (type === "Edited" && before && after && `${before}${after}`.includes("\n")) {
    return html`<${Lines} before=${before} after=${after} />`;
  }
  return html`
    <code>
      ${type !== "Added" && html`<del>${asWritten(path, name, before)}</del>`}
      ${type !== "Deleted" && html`<ins>${asWritten(path, name, after)}</ins>`}
    </code>
  `;
}

export function Changes({ diff }) {
  const changes = useMemo(() => changesIn(diff), [diff]);
  if (!changes.length)
    return html`<p class="dim">Nothing differs from the version before.</p>`;
  const row = (change) => html`
    <p>
      <span class="dim">${change.path.map((block) => `${block} › `)}</span>
      ${change.Name}
    </p>
    <${Values} ...${change} />
  `;
  return html`
    <div class="diff"><${Paged} items=${changes} step=${CHANGES_AT_ONCE} row=${row} /></div>
  `;
}
