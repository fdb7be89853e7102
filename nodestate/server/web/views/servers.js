// The Servers view: do they agree, and who leads? One lane of time for each server.
import { clock, join, number, span } from "../format.js";
import { html } from "../html.js";
import { currentOrigin } from "../live/api.js";
import { alarms, diagnosis, roleIn, samples, signOf } from "../live/servers.js";
import { may } from "../live/session.js";
import { Log } from "./log.js";
import { Blank, Sign } from "./parts.js";
import { Table } from "./table.js";

const SPANS_MINUTES = [1, 2, 5];
/** A sample says nothing about the time before this, when the tab was hidden. */
const SAMPLE_REACH_MS = 8000;
const DATE = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const LEGEND = {
  leads: "leads",
  follows: "follows",
  leaderless: "no leader",
  silent: "silent",
  unknown: "unknown",
};
const SYNC_NOTE =
  "A disk sync makes a write durable. A disk is idle if it had none in the last ten seconds.";

export function ServersView() {
  const servers = samples.findLast((one) => one.servers.length)?.servers;
  if (!servers) return html`<${Blank} title="Asking the servers…" />`;
  const sample = samples.at(-1);
  const end = sample.at;
  const minutes =
    SPANS_MINUTES.find((span) => end - span * 60_000 < samples[0].at) ??
    SPANS_MINUTES.at(-1);
  const position = (at) => Math.max(0, 100 - (end - at) / (minutes * 600));
  const slices = samples
    .map((own, at) => ({
      sample: own,
      from: position(
        Math.max(samples[at - 1]?.at ?? own.at - 1000, own.at - SAMPLE_REACH_MS),
      ),
      to: position(own.at),
    }))
    .filter(({ to }) => to > 0);
  const log = html`
    <h2>Log of ${new URL(currentOrigin()).host}, which this page asks</h2>
    <${Log} key=${currentOrigin()} label="Log of the server" path="/v1/agent/monitor" />
  `;
  return html`
    <div class="stage alone">
      <header>
        <h1>${headline(sample)}</h1>
        <p class="dim">${summary(sample)}</p>
      </header>
      <div>
        <${WritesLane} sample=${sample} slices=${slices} />
        ${servers.map((server) => html`<${ServerLane} ...${{ server, sample, slices }} />`)}
        <div class="lane axis">
          <p>
            <span>${minutes} min ago</span>
            <span>now</span>
          </p>
          <p class="legend">
            ${Object.entries(LEGEND).map(
              ([role, text]) => html`<span><i class=${role} />${text}</span>`,
            )}
          </p>
        </div>
        <p class="faint">${SYNC_NOTE}</p>
      </div>
      <${Links} sample=${sample} />
      <div>${sample.diagnosis?.Findings.map(findingRow)}</div>
      <${RecentFaults} faults=${sample.recentFaults} />
      ${diagnosis.Servers && html`<${Members} />`}
      ${may.readServerLog() && log}
    </div>
  `;
}

const withTimeLeft = (text, { TimeLeft: left }) => (left ? `${text}, ${left} left` : text);
const stateOf = (fault) => withTimeLeft(fault.State, fault);

/** A row for each sender and a column for each receiver, while a fault hits any link. */
function Links({ sample }) {
  const names = sample.servers.map((one) => one.name);
  const faults = sample.faults.filter((one) => one.Links.length);
  if (!faults.length) return null;
  function cell(sender, receiver) {
    if (sender === receiver) return "";
    const lines = faults.flatMap((fault) =>
      fault.Links.filter((one) => one.Sender === sender && one.Receiver === receiver).map(
        ({ Cut: isCut, Delay: delay }) => html`
          <p class=${isCut ? "is-down" : "is-closed"}>
            ${withTimeLeft(isCut ? "cut" : `${delay} slower`, fault)}
          </p>
        `,
      ),
    );
    return lines.length ? lines : html`<span class="dim">no fault</span>`;
  }
  const columns = [
    { title: "Link", look: "name", cell: (name) => html`<strong>from ${name}</strong>` },
    ...names.map((receiver) => ({
      title: `to ${receiver}`,
      look: "prose",
      cell: (sender) => cell(sender, receiver),
    })),
  ];
  return html`
    <div>
      <${Table} label="Links" columns=${columns} rows=${names} keyOf=${(name) => name} />
    </div>
  `;
}

const column = (title, look, cell) => ({ title, look, cell });

/** The servers keep this list, so it also has the faults that no sample has met. */
function RecentFaults({ faults }) {
  if (!faults.length) return null;
  const time = (text) => clock(Date.parse(text));
  const columns = [
    column("Recent fault", "name", (one) => html`<strong>${one.Server}</strong>`),
    column("State", "prose", (one) => one.State),
    column("Began", "", (one) => time(one.Began)),
    column("Ended", "", (one) => (one.Ended ? time(one.Ended) : "not yet")),
  ];
  const keyOf = (one) => [one.Server, one.State, one.Began].join();
  return html`
    <div>
      <${Table} label="Recent faults" columns=${columns} rows=${faults.toReversed()} keyOf=${keyOf} />
    </div>
  `;
}

function Members() {
  const columns = [
    column("Server", "name", (one) => html`<strong>${one.Name}</strong>`),
    column("Address", "prose", (one) => one.HTTPAddress),
    column("Address for peers", "prose dim optional", (one) => one.PeerAddress),
    column("Release", "prose", releaseOf),
    column("Certificates", "prose", certificatesOf),
  ];
  return html`
    <div>
      <${Table} label="Servers" columns=${columns} rows=${diagnosis.Servers} keyOf=${(one) => one.Name} />
    </div>
  `;
}

function releaseOf({ Release: release }) {
  if (release !== "unknown") return release;
  return html`<span class="dim">${may.readServerLog() ? release : "needs agent:read"}</span>`;
}

function certificatesOf({ Name: name, Certificates: ends }) {
  const ports = Object.keys(ends ?? {});
  if (!ports.length) return html`<span class="dim">${ends ? "none set" : "unknown"}</span>`;
  const isWarned = alarms().some(
    (one) => one.Check === "certificate-expiry" && one.Server === name,
  );
  const groups = [...Map.groupBy(ports, (port) => Date.parse(ends[port]))];
  return groups
    .sort(([a], [b]) => a - b)
    .map(([end, own], position) => {
      const leftMs = end - Date.now();
      const text =
        leftMs > 0
          ? `until ${DATE.format(end)}, ${span(leftMs)} left`
          : `expired on ${DATE.format(end)}`;
      const look = leftMs <= 0 || (isWarned && !position) ? "is-down" : "";
      return html`<p class=${look}>${join(own)}: ${text}</p>`;
    });
}

function findingRow(finding, position, all) {
  const next = all[position + 1];
  const isShared = next?.Advice === finding.Advice && next?.Command === finding.Command;
  const advice = html`
    <p>${finding.Advice}</p>
    <p><code>${finding.Command}</code></p>
  `;
  return html`
    <div class="item">
      <${Sign} of=${signOf(finding)} />
      <strong>${finding.Title}</strong>
      ${!isShared && advice}
    </div>
  `;
}

function headline(sample) {
  const { servers, leader, faults } = sample;
  if (!servers.length) return "The server that this page asked does not answer";
  // A server that the asked server cannot reach may have answered the page itself.
  const isRefuted = (one) =>
    one.Check === "server-away" &&
    ["leads", "follows", "leaderless"].includes(roleIn(sample, one.Server));
  const alarm = alarms(sample.diagnosis).find((one) => !isRefuted(one));
  if (alarm) return alarm.Title;
  const fault = faults.find((one) => one.TakesOut) ?? faults[0];
  if (fault) return `${fault.Server} is ${stateOf(fault)}`;
  if (!leader) return "No server says that it leads";
  const stray = servers.find((one) => !["leads", "follows"].includes(one.role));
  if (stray?.role === "leaderless") return `${stray.name} has no leader`;
  if (stray) return `${stray.name} does not say that it follows`;
  if (servers.length === 1) return `${leader} is the only server`;
  return `${leader} leads, and the others ${sample.diagnosis ? "keep up" : "follow"}`;
}

function summary({ servers, leader, diagnosis: found }) {
  if (!servers.length) return "The page tries each server in turn.";
  return found?.Summary ?? (leader ? `${leader} leads.` : "No leader is known.");
}

const extent = ({ from, to }) => ({ left: `${from}%`, width: `${to - from}%` });

function Lane({ name, note, faults = [], figures, children }) {
  const figure = ([value, label]) => html`
    <p>
      <b>${value}</b>
      ${label}
    </p>
  `;
  return html`
    <div class="lane">
      <div>
        <p class="cut"><strong>${name}</strong></p>
        <p class="dim">${note}</p>
        ${faults.map((one) => html`<p class="is-closed">${stateOf(one)}</p>`)}
      </div>
      <div class="chart" aria-hidden="true">${children}</div>
      <div class="figures">${figures.map(figure)}</div>
    </div>
  `;
}

function WritesLane({ sample, slices }) {
  const peak = Math.max(...slices.map((slice) => slice.sample.writes));
  const bar = (slice) => {
    const height = `${(100 * slice.sample.writes) / Math.max(peak, 5)}%`;
    return html`<i class="column" style=${{ ...extent(slice), height }} />`;
  };
  const figures = [
    [number(sample.writes), "now"],
    [number(peak), "peak"],
    [number(sample.commitIndex), "commit index"],
  ];
  return html`
    <${Lane} name="Writes" note="entries a second" figures=${sample.leader ? figures : []}>
      ${slices.map(bar)}
    <//>
  `;
}

function ServerLane({ server, sample, slices }) {
  const stretches = [];
  for (const { sample: own, from, to } of slices) {
    const role = roleIn(own, server.name);
    const last = stretches.at(-1);
    if (last?.role === role && last.to === from) last.to = to;
    else stretches.push({ role, from, to });
  }
  const role = roleIn(sample, server.name);
  const absence = server.faults.filter((one) => one.TakesOut).map(stateOf);
  const hindrances = server.faults.filter((one) => !one.TakesOut);
  const note = {
    leads: join(["leads", server.leaderTerm && `term ${server.leaderTerm}`]),
    follows: server.isVoter ? "follows" : "catches up, no vote yet",
    silent: html`<span class="is-down">${absence.join(" and ") || "does not answer"}</span>`,
    leaderless: html`<span class="is-down">has no leader</span>`,
    unknown: "unknown",
  }[role];
  // A server that is cut off would be "0 entries behind" itself.
  const showsFigures = server.hasFigures && ["leads", "follows"].includes(role);
  const figures = [
    [number(Math.max(0, sample.commitIndex - server.appliedIndex)), "entries behind"],
    server.syncMs === null
      ? ["idle", "no write to sync"]
      : [`${number(server.syncMs)} ms`, "a disk sync"],
    sample.servers.length > 1 && agreement(server),
  ].filter(Boolean);
  return html`
    <${Lane} name=${server.name} note=${note} faults=${hindrances} figures=${showsFigures ? figures : []}>
      ${stretches.map(
        (stretch) => html`<i class=${stretch.role} style=${extent(stretch)} />`,
      )}
    <//>
  `;
}

function agreement({ isInDispute, agreedIndex }) {
  if (isInDispute) return [html`<span class="is-down">differs</span>`, "from the others"];
  return agreedIndex > 0 && ["same state", `at index ${number(agreedIndex)}`];
}
