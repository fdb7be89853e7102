// What a job is, and what it was: its definition, and its versions with what changed.
import { join, number, when } from "../format.js";
import { html, useEffect, useState } from "../html.js";
import { fleet } from "../live/fleet.js";
import { countsInFile, fileOf } from "../live/jobfiles.js";
import { may } from "../live/session.js";
import { editorLink, go, jobLink, route, setParams } from "../route.js";
import { Actions } from "./actions.js";
import { Changes } from "./changes.js";
import { Choice, Facts, Source, Unread, useRecord } from "./parts.js";
import { isFinishedChild, mayRevert, RevertForm } from "./rollout.js";

const REVERT = { label: "Revert", Form: RevertForm };

const useVersions = (job, diffs) =>
  useRecord(`${job.path}/versions`, { namespace: job.namespace, diffs }, job.index);

/** A child is made from its parent, which is what one edits. */
export const mayEdit = (job) => !job.parentKey && may.runJobs(job.namespace);

export const EditButton = ({ job, version }) =>
  mayEdit(job) &&
  html`
    <button class="button" onClick=${() => go(editorLink(job.key, version))}>
      ${version ? "Edit from here" : "Edit"}
    </button>
  `;

export function Definition({ job, record }) {
  const { version = String(record.Version) } = route.params;
  return version === String(record.Version)
    ? html`<${Written} key=${version} job=${job} record=${record} />`
    : html`<${EarlierDefinition} job=${job} version=${version} />`;
}

function EarlierDefinition({ job, version }) {
  const { record, error } = useVersions(job, false);
  if (!record) return html`<${Unread} what="its versions" error=${error} />`;
  const found = record.Versions.find((one) => String(one.Version) === version);
  return found
    ? html`<${Written} key=${version} job=${job} record=${found} />`
    : html`<p class="dim">The servers do not keep version ${version}.</p>`;
}

function Written({ job, record }) {
  const query = { namespace: job.namespace, version: record.Version };
  const { record: file, error } = useRecord(`${job.path}/submission`, query);
  if (!file && !error) return html`<${Unread} what="its definition" />`;
  const showsFile = Boolean(file?.Source) && route.params.as !== "JSON";
  // A number of JavaScript cannot hold a time in nanoseconds.
  const isLeftOut = (key, value) => value === null || key === "SubmitTime";
  const json = () =>
    JSON.stringify(record, (key, value) => (isLeftOut(key, value) ? undefined : value), 2);
  const choice = html`
    <${Choice}
      label="as"
      options=${["submitted", "JSON"]}
      value=${showsFile ? "submitted" : "JSON"}
      onChoose=${(as) => setParams({ as: as === "JSON" && as })}
    />
  `;
  const why =
    error && error.status !== 404 ? error.message : "It was not submitted as a file.";
  const flags = Object.entries(file?.VariableFlags ?? {});
  return html`
    <div class="tools">
      <h2>Version ${record.Version}</h2>
      ${file?.Source ? choice : html`<span class="dim">${why}</span>`}
    </div>
    ${showsFile && html`<${ScaledNote} file=${file} record=${record} />`}
    <${Source} label="Definition" text=${showsFile ? file.Source : json()} />
    ${
      showsFile &&
      (flags.length > 0 || file.Variables) &&
      html`
        <h2>Submitted with these variables</h2>
        <${Facts} facts=${flags} />
        ${file.Variables && html`<${Source} label="Variables" text=${file.Variables} />`}
      `
    }
  `;
}

/** A version that scaling made has the file of the one before, with that file's counts. */
function ScaledNote({ file, record }) {
  const [filed, setFiled] = useState();
  useEffect(() => {
    countsInFile(fileOf(file), record.Namespace).then(setFiled, () => setFiled(null));
  }, [file]);
  if (filed === undefined) return null;
  const notes = record.TaskGroups.filter(
    (group) => filed?.get(group.Name) !== group.Count,
  ).map(({ Name: name, Count: count }) =>
    filed?.has(name)
      ? `${name} is scaled to ${number(count)}; the file says ${filed.get(name)}.`
      : `${name} has a count of ${number(count)}, whatever the file says.`,
  );
  return (
    notes.length > 0 && html`<p class=${filed ? "notice" : "dim"}>${join(notes, " ")}</p>`
  );
}

export function Versions({ job, record: current }) {
  const { record, error } = useVersions(job, true);
  const { record: deployments } = useRecord(
    `${job.path}/deployments`,
    { namespace: job.namespace },
    [job.index, fleet.deployments.get(job.key)?.Status].join(),
  );
  if (!record) return html`<${Unread} what="its versions" error=${error} />`;
  const isRevertible = mayRevert(job) && !isFinishedChild(job);
  function section(one, position) {
    const { Version: version } = one;
    const deployment = deployments?.find((own) => own.JobVersion === version);
    const notes = [
      when(one.SubmitTime / 1e6),
      !position && "current",
      one.Stable && "stable",
      one.Stop && "stopped",
    ];
    const diff = record.Diffs?.[position];
    return html`
      <section key=${version} class="box" aria-label="Version ${version}">
        <div class="title">
          <header>
            <h2>
              <a class="link" href=${jobLink(job.key, "definition", { version: String(version) })}>
                Version ${version}
              </a>
            </h2>
            <p class="dim">${join(notes, " · ")}</p>
            <p class=${deployment?.Status === "failed" ? "is-down" : "dim"}>
              ${deployment?.StatusDescription}
            </p>
          </header>
          <${Actions}
            actions=${[position > 0 && isRevertible && !one.Stop && REVERT]}
            ...${{ job, record: current, earlier: one }}
          >
            ${position > 0 && html`<${EditButton} job=${job} version=${String(version)} />`}
          <//>
        </div>
        ${diff && html`<${Changes} diff=${diff} />`}
      </section>
    `;
  }
  return record.Versions.map(section);
}
