// The History view: who changed what, and why, as far back as the server's events reach.
import { clock, day, join, plural, some, when } from "../format.js";
import { html } from "../html.js";
import { latestLines, matchingLines, past } from "../live/history.js";
import { jobLink, link, nodeLink } from "../route.js";
import { Filter, filterText, Sign } from "./parts.js";

const LINES_MAX = 200;

export function HistoryView() {
  const text = filterText();
  const matches = ({ name, verb, who, reason }) =>
    join([name, verb, who, reason], " ").toLowerCase().includes(text);
  const lines = text ? matchingLines(LINES_MAX, matches) : latestLines(LINES_MAX);
  const days = [...Map.groupBy(lines, (line) => day(line.at))];
  const extent =
    lines.length === LINES_MAX
      ? `The latest ${LINES_MAX} lines`
      : `Since ${when(past.knownSince)}`;
  return html`
    <div class="stage alone">
      <h1>Who changed what, and why</h1>
      <div class="tools">
        <${Filter} label="Filter by name, person or reason" />
        <span class="dim">${extent}</span>
      </div>
      <div class="rows changes">
        ${days.map(
          ([name, ofDay]) => html`
            <h2>${name}</h2>
            ${ofDay.map(row)}
          `,
        )}
        ${!lines.length && html`<p class="dim">No changes to show.</p>`}
      </div>
    </div>
  `;
}

const row = (line) => html`
  <a key=${line.key} href=${lineLink(line)}>
    <time>${clock(line.at)}</time>
    <${Sign} of=${line.sign} />
    <${LineText} line=${line} />
    <span class="dim cut">${line.who && `by ${line.who}`}</span>
    <span class="dim">${line.reason}</span>
  </a>
`;

/** A line about one record leads to it, a line about many to the list of them. */
export function lineLink({ topic, id, names, verb, who, reason }) {
  if (names.size > 1) return link("history", "", { q: join([verb, who, reason], " ") });
  return topic === "Node" ? nodeLink(id) : jobLink(id);
}

export function LineText({ line: { topic, names, verb, count } }) {
  const what =
    topic === "Allocation" ? `: ${plural(count, "allocation")} ${verb}` : ` ${verb}`;
  return html`
    <span>
      <strong>${some(names)}</strong>
      ${what}
    </span>
  `;
}
