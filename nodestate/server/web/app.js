// The page's frame, and where it starts.
//
//   live/    the copy of the cluster's state and how it is kept current; draws nothing
//   map/     the picture of the fleet: layout, painting, pointer and keys
//   views/   one module for each view or panel; they read live/ and keep only form state
//
// The whole tree is rendered again after each change (live/redraw.js).
import { clock } from "./format.js";
import { html, render, useErrorBoundary } from "./html.js";
import { lazy, loadViews } from "./lazy.js";
import { onRedraw, redraw } from "./live/redraw.js";
import {
  confirmedAt,
  diagnosis,
  isCutOff,
  isLeaderless,
  isOverdue,
  mayBeOld,
  pause,
  roleIn,
  samples,
  startProbing,
  startSampling,
} from "./live/servers.js";
import { may, session, startSession } from "./live/session.js";
import { address, link, route, startRouting } from "./route.js";
import { startTheme, toggleTheme } from "./theme.js";
import { accessLabel, AccessView } from "./views/access.js";
import { Toast } from "./views/actions.js";
import { FleetView } from "./views/fleet.js";
import { HistoryView } from "./views/history.js";
import { InvitationView, isInvited, takeInvitation } from "./views/invitation.js";
import { JobsView } from "./views/jobs.js";
import { KeyHelp, onShortcut } from "./views/keys.js";
import { Blank } from "./views/parts.js";
import { Search } from "./views/search.js";

const AllocationView = lazy(() => import("./views/allocation.js"), "AllocationView");
const ServersView = lazy(() => import("./views/servers.js"), "ServersView");
const ServicesView = lazy(() => import("./views/services.js"), "ServicesView");
const VariablesView = lazy(() => import("./views/variables.js"), "VariablesView");
const SECTIONS = new Map([
  ["clients", { title: "Fleet", View: FleetView }],
  ["jobs", { title: "Jobs", View: JobsView }],
  ["services", { title: "Services", View: ServicesView }],
  ["variables", { title: "Variables", View: VariablesView }],
  ["servers", { title: "Servers", View: ServersView }],
  ["history", { title: "History", View: HistoryView }],
  ["allocations", { title: "Allocation", View: AllocationView }],
  ["settings", { title: "Access", View: AccessView }],
]);
const TABS = ["clients", "jobs", "services", "variables", "servers", "history"];

function App() {
  // The Servers view shows no copy of the state, and says itself what is unknown.
  const isStale = mayBeOld() && session.phase !== "loading" && route.section !== "servers";
  return html`
    <${Header} />
    <div role="alert"><${Notice} /></div>
    <main class=${isStale ? "stale" : ""}>
      <${Content} key=${route.section} />
    </main>
    <${Toast} />
  `;
}

function Header() {
  const current = route.section === "allocations" ? "jobs" : route.section;
  const tab = (section, position) => html`
    <a
      href=${section === "clients" ? link(section) : address([section])}
      aria-current=${section === current && "page"}
      aria-keyshortcuts=${position + 1}
    >
      ${SECTIONS.get(section).title}
    </a>
  `;
  return html`
    <header class="top">
      <a class="brand" href="/ui/">
        <img src="/ui/assets/icon.svg" alt="" />
        nodestate
      </a>
      <nav aria-label="Views">${TABS.map(tab)}</nav>
      <${Search} />
      <${ServersBadge} />
      ${
        session.phase === "live" &&
        html`
          <a class="access cut" href=${link("settings", "tokens")}>${accessLabel()}</a>
        `
      }
      <div class="icons">
        <button
          class="icon theme"
          aria-label="Light or dark"
          aria-keyshortcuts="t"
          onClick=${toggleTheme}
        />
        <${KeyHelp} />
      </div>
    </header>
  `;
}

function ServersBadge() {
  const sample = samples.at(-1);
  if (!sample?.servers.length) return null;
  const text = sample.leader ? `${sample.leader} leads` : "no leader known";
  return html`
    <a class="badge" href=${link("servers")} aria-label=${text}>
      <span class="roles">
        ${sample.servers.map(({ name }) => html`<i class=${roleIn(sample, name)} />`)}
      </span>
      <span class="cut optional">${text}</span>
    </a>
  `;
}

function Notice() {
  if (isCutOff() && session.phase === "loading") return null; // `Loading` says why
  const notUpdated = (cause) => html`
    <p class="notice grave">Not updated since ${clock(confirmedAt())}: ${cause}. The page keeps trying.</p>
  `;
  if (isCutOff()) return notUpdated(session.problem || "no server answers");
  if (isOverdue() && !isLeaderless()) {
    return notUpdated("the server does not answer, or lags behind its leader");
  }
  const lacksJobs =
    session.phase === "live" && route.section === "clients" && !may.readJobs();
  // Behind a proxy, the diagnosis may be from another server than the one that was probed.
  const leaderless = (!diagnosis.Leader && diagnosis.Server) || "a server";
  const text =
    (isLeaderless() &&
      `What you see may be old: ${leaderless} has no leader. The page looks for a server that has one.`) ||
    (pause() && `${pause().Title}. To end it: ${pause().Command}`) ||
    (lacksJobs && "Your token may not read jobs: what runs on the nodes is not shown.");
  return text && html`<p class="notice">${text}</p>`;
}

function Loading() {
  if (!isCutOff()) return html`<${Blank} title="Reading the fleet…" />`;
  return html`
    <${Blank} title="The fleet cannot be shown yet">
      <p>${session.problem || "No server answers"}.</p>
      <p class="dim">This says nothing about the machines. The page keeps trying.</p>
    <//>
  `;
}

function Content() {
  const [error] = useErrorBoundary((caught) => reportError(caught));
  if (error) {
    return html`<${Blank} title="This view has failed"><p>${String(error)}</p><//>`;
  }
  if (isInvited()) return html`<${InvitationView} />`;
  if (session.phase === "loading") return html`<${Loading} />`;
  if (session.phase === "denied") return html`<${AccessView} />`;
  const section = SECTIONS.get(route.section);
  return section
    ? html`<${section.View} />`
    : html`<${Blank} title="There is no such view" />`;
}

takeInvitation();
startTheme();
startRouting();
startSession();
startProbing();
startSampling(() => route.section === "servers");
addEventListener("keydown", onShortcut);
onRedraw(() => {
  document.title = `${SECTIONS.get(route.section)?.title ?? "Not found"} · nodestate`;
  render(html`<${App} key=${session.number} />`, document.getElementById("page"));
});
redraw();
loadViews();
