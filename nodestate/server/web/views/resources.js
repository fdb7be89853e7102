// A node's CPU, memory and disk: what the machine uses, beside what allocations reserve.
import { capitalize, number, plural } from "../format.js";
import { html, useEffect } from "../html.js";
import { usageOf, watchUsage } from "../live/usage.js";
import { Bar } from "./parts.js";

/** Of memory and disk. The CPU is measured for a moment only, and may well be busy. */
const NEARLY_FULL = 0.9;
const LABELS = { cpu: "CPU", memory: "Memory", disk: "Disk" };

/** Two digits are enough, and fit a card. */
const short = (amount) => number(amount >= 10 ? Math.round(amount) : amount);
const inCores = (part, whole) => `${short(part)} of ${plural(whole, "core")}`;
const inGigahertz = (part, whole) =>
  `${number(part / 1000)} of ${number(whole / 1000)} GHz`;

function inBytes(partMb, wholeMb) {
  const [unit, scale] = wholeMb >= 2 ** 20 ? ["TiB", 2 ** 20] : ["GiB", 1024];
  return `${short(partMb / scale)} of ${short(wholeMb / scale)} ${unit}`;
}

export function Resources({ node }) {
  const isDown = node.state === "down";
  useEffect(() => (isDown ? undefined : watchUsage(node.id)), [node.id, isDown]);
  const { usage, problem } = isDown ? {} : usageOf(node.id);
  function row([resource, label]) {
    const isCpu = resource === "cpu";
    const reserved = [node.used[resource], node.capacity[resource]];
    return html`
      <div role="row">
        <span role="rowheader" class="dim">${label}</span>
        <${Cell} amounts=${usage?.[resource]} words=${isCpu ? inCores : inBytes} warns=${!isCpu} />
        <${Cell} amounts=${reserved} words=${isCpu ? inGigahertz : inBytes} />
      </div>
    `;
  }
  return html`
    <div class="resources" role="table" aria-label="Resources of ${node.name}">
      <div role="row" class="dim">
        <span role="cell" />
        <span role="columnheader">In use</span>
        <span role="columnheader">Reserved</span>
      </div>
      ${Object.entries(LABELS).map(row)}
    </div>
    ${problem && html`<p class="dim">${capitalize(problem)}</p>`}
  `;
}

function Cell({ amounts, words, warns }) {
  const [part, whole] = amounts || [0, 0];
  const isFull = warns && whole > 0 && part >= NEARLY_FULL * whole;
  return html`
    <span role="cell" class=${isFull ? "is-down" : ""}>
      ${amounts ? words(part, whole) : "–"}
      <${Bar} parts=${{ [isFull ? "failed" : "used"]: part }} total=${whole || part} />
    </span>
  `;
}
