// `/ui/jobs/run`: write a job, or with `?edit=` change one; plan it; run the plan.
import { bytes } from "../format.js";
import { html, useEffect, useRef } from "../html.js";
import { asInTextArea, withEdit } from "../line-ends.js";
import { readUntil, sleep } from "../live/api.js";
import { fleet } from "../live/fleet.js";
import {
  EMPTY_FILE,
  hasFaultyVariables,
  isJson,
  openJob,
  planFile,
  runPlan,
} from "../live/jobfiles.js";
import { redraw } from "../live/redraw.js";
import { may, session } from "../live/session.js";
import { address, go, jobLink, route, splitKey } from "../route.js";
import { CodeField } from "./code.js";
import { Blank, Heading, Select } from "./parts.js";
import { Plan } from "./plan.js";

const EXAMPLES = ["service", "batch", "system", "sysbatch", "short"];
const FILE_BYTES_MAX = 1_000_000;
const ARRIVAL_MS_MAX = 3000;
const ARRIVAL_STEP_MS = 50;
const FAULTY_VARIABLES =
  "The job's stored variables cannot be read, so this is its JSON. " +
  "Start over opens its file and variables, for you to mend.";

/**
 * By what they edit. A changed draft outlives its view, but not the page: it may hold
 * secrets, so it is not put into the browser's storage.
 */
const drafts = new Map();

const isChanged = (draft) => JSON.stringify(draft.file) !== JSON.stringify(draft.loaded);
/** A job that was only looked at is read again when it is next opened. */
const isWorthKeeping = (draft) => !draft.edited || isChanged(draft) || draft.replaced;
const namespaces = () =>
  Object.keys(session.permissions.Namespaces).filter((name) => may.runJobs(name));

addEventListener("signout", () => drafts.clear());
addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some(isChanged)) event.preventDefault();
});

function change(draft, changes) {
  Object.assign(draft, changes);
  redraw();
}

/** Put another file into the editor. What the user wrote can be brought back. */
function load(draft, file, base = draft.base) {
  if (isChanged(draft)) draft.replaced = { file: draft.file, base: draft.base };
  change(draft, { file, loaded: file, base, plan: null, problem: null, notice: null });
}

/** Do one thing at a time, and keep what went wrong. */
async function attempt(draft, work) {
  if (draft.isBusy) return;
  change(draft, { isBusy: true, problem: null });
  try {
    await work();
  } catch (error) {
    draft.problem = error;
  }
  change(draft, { isBusy: false });
}

export function Editor() {
  const { edit, version } = route.params;
  const [name, namespace] = edit ? splitKey(edit) : [];
  if (!may.runJobs(namespace)) {
    return html`
      <${Blank} title="Your token may not run jobs${edit ? ` in ${namespace}` : ""}">
        <${Namesake} />
      <//>
    `;
  }
  const id = JSON.stringify([name, namespace, version]);
  if (!drafts.has(id)) {
    const [first] = namespaces();
    drafts.set(id, {
      id,
      edited: edit && { name, namespace, version, key: `${name}@${namespace}` },
      namespace: namespace ?? (may.runJobs("default") ? "default" : first),
      file: EMPTY_FILE,
      loaded: EMPTY_FILE,
      /** The edited job as it was when its file was opened. */
      base: null,
    });
  }
  return html`<${Draft} key=${id} draft=${drafts.get(id)} />`;
}

/** This view has the short address of a job that is named "run". */
function Namesake() {
  return (
    fleet.jobs.has("run@default") &&
    html`<p><a class="link" href=${jobLink("run@default")}>Show the job named run</a></p>`
  );
}

function Draft({ draft }) {
  const { edited, base, file, problem, plan } = draft;
  const isShown = useRef(true);
  const open = (asJson) =>
    attempt(draft, async () => {
      const opened = await openJob(edited, asJson);
      load(draft, opened.file, opened.current);
    });
  const openFirst = () =>
    attempt(draft, async () => {
      let opened = await openJob(edited, false);
      const isFaulty = await hasFaultyVariables(opened.file, edited.namespace);
      if (isFaulty) opened = await openJob(edited, true);
      load(draft, opened.file, opened.current);
      draft.notice = isFaulty && FAULTY_VARIABLES;
    });
  useEffect(() => {
    if (edited && !base) openFirst();
    return () => {
      isShown.current = false;
      if (!isWorthKeeping(draft)) drafts.delete(draft.id);
    };
  }, []);

  const makePlan = (choices = new Map()) =>
    attempt(draft, async () => {
      const { file, namespace } = draft;
      try {
        const made = await planFile(file, namespace, choices);
        draft.plan = { ...made, choices, fallback: namespace, id: Math.random() };
      } catch (error) {
        draft.plan = null;
        throw error;
      }
    });
  async function run(reason, write) {
    try {
      await runPlan(write, plan, reason);
    } catch (error) {
      if (!error.isConflict) throw error;
      throw new Error(`${error.message} Plan again.`);
    }
    // The job's page knows the job only once its event has come.
    const deadline = Date.now() + ARRIVAL_MS_MAX;
    while (!fleet.jobs.has(plan.key) && Date.now() < deadline) await sleep(ARRIVAL_STEP_MS);
    if (draft.file !== plan.file) return; // the user has typed on
    if (isShown.current) go(jobLink(plan.key));
    drafts.delete(draft.id);
  }

  const trail = [
    ["Jobs", address(["jobs"])],
    ...(edited ? [[edited.name, jobLink(edited.key)]] : []),
  ];
  if (edited && !base) {
    return html`
      <${Blank} title=${problem ? "This job cannot be edited" : "Reading the job…"}>
        ${problem && html`<p>${problem.message}</p>`}
      <//>
    `;
  }
  const edit = (changes) => change(draft, { file: { ...draft.file, ...changes } });
  const faultIn = (field) => (problem?.field === field ? problem : null);
  const isOutdated = plan && (plan.file !== file || plan.fallback !== draft.namespace);
  return html`
    <div class="stage editor">
      <${Heading} trail=${trail} title=${edited ? `Edit ${edited.name}` : "Run a job"}>
        ${edited ? html`<p class="dim">From version ${edited.version || base.Version}.</p>` : html`<${Namesake} />`}
      <//>
      <${Beginnings} draft=${draft} onReopen=${open} />
      ${draft.notice && html`<p class="notice">${draft.notice}</p>`}
      <${CodeField}
        label="Job file"
        placeholder="Paste a job file in HCL or JSON."
        value=${file.text}
        fault=${faultIn("text")}
        onInput=${(text) => edit({ text })}
      />
      ${!isJson(file.text) && html`<${Variables} file=${file} fault=${faultIn("variables")} edit=${edit} />`}
      <div class="buttons">
        <button
          class="button ${plan && !isOutdated ? "" : "main"}"
          aria-disabled=${Boolean(draft.isBusy)}
          onClick=${() => makePlan()}
        >
          Plan
        </button>
        ${!edited && html`<${NamespaceChoice} draft=${draft} />`}
      </div>
    </div>
    <aside class="side plan" aria-label="What would change">
      ${
        plan && !isOutdated
          ? html`
              <${Plan}
                key=${plan.id}
                plan=${plan}
                base=${base}
                isBusy=${draft.isBusy}
                onKeep=${(name, isKept) => makePlan(new Map(plan.choices).set(name, isKept))}
                onRun=${run}
                onClose=${() => change(draft, { plan: null })}
              />
            `
          : html`<${NoPlan} draft=${draft} />`
      }
      ${problem && !problem.field && html`<${Problem} error=${problem} />`}
    </aside>
  `;
}

function NoPlan({ draft }) {
  if (draft.problem && !draft.problem.field) return null;
  const text =
    (draft.isBusy && "Asking the servers…") ||
    (draft.plan && "The job was edited after its plan. Plan again to run it.") ||
    "A plan shows what would change, and whether it fits. Nothing runs before you have seen it.";
  return html`
    <section>
      <h2>No plan yet</h2>
      <p class="dim">${text}</p>
    </section>
  `;
}

function Problem({ error }) {
  const box = useRef();
  useEffect(() => void box.current.scrollIntoView({ block: "nearest" }), [error]);
  return html`
    <section ref=${box}>
      <h2>${error.status === 403 ? "Not allowed" : "This did not work"}</h2>
      <p class="fault" role="alert">${error.message}</p>
    </section>
  `;
}

/** Where a draft can begin: an example of `job init`, a file, or the job again. */
function Beginnings({ draft, onReopen }) {
  const picker = useRef();
  const loadExample = (name) =>
    attempt(draft, async () => {
      const path = `/ui/assets/examples/${name}.nomad.hcl`;
      const text = await readUntil(
        new AbortController().signal,
        path,
        {},
        { isText: true },
      );
      load(draft, { ...EMPTY_FILE, text });
    });
  function loadFile({ target }) {
    const [chosen] = target.files;
    if (!chosen) return;
    target.value = ""; // the same file can be chosen again
    attempt(draft, async () => {
      if (chosen.size > FILE_BYTES_MAX) {
        throw new Error(`${chosen.name} is larger than ${bytes(FILE_BYTES_MAX)}.`);
      }
      const content = await chosen.arrayBuffer();
      let text;
      try {
        text = new TextDecoder("utf-8", { fatal: true }).decode(content);
      } catch {
        throw new Error(`${chosen.name} is not text in UTF-8.`);
      }
      const { loaded } = draft;
      load(draft, { ...draft.file, text });
      draft.loaded = loaded; // it counts as written by the user
    });
  }
  const example = (name) =>
    html`<button class="chip" onClick=${() => loadExample(name)}>${name}</button>`;
  const bringBack = () =>
    change(draft, { ...draft.replaced, replaced: null, plan: null, problem: null });
  return html`
    <div class="beginnings">
      ${
        draft.edited
          ? html`
              <button class="chip" onClick=${() => onReopen(false)}>Start over</button>
              <button class="chip" onClick=${() => onReopen(true)}>Start from JSON</button>
            `
          : html`
              <div role="group" aria-label="Examples">
                <span class="dim">Examples</span>
                ${EXAMPLES.map(example)}
              </div>
            `
      }
      <button class="chip" onClick=${() => picker.current.click()}>Open a file…</button>
      <input type="file" hidden ref=${picker} onChange=${loadFile} />
      ${
        draft.replaced &&
        html`<button class="link" onClick=${bringBack}>Bring back what I wrote</button>`
      }
    </div>
  `;
}

function Variables({ file, fault, edit }) {
  const flags = Object.entries(file.flags);
  const isUsed = file.variables || flags.length || /^\s*variables?\b/m.test(file.text);
  if (!isUsed) return null;
  const flag = ([name, value]) => html`
    <div class="pair" key=${name}>
      <code>-var ${name}</code>
      <textarea
        aria-label="-var ${name}"
        spellcheck=${false}
        value=${asInTextArea(value)}
        onInput=${({ target }) => edit({ flags: { ...file.flags, [name]: withEdit(value, target.value) } })}
      />
      <button
        class="icon"
        aria-label="Remove -var ${name}"
        onClick=${() => edit({ flags: Object.fromEntries(flags.filter(([one]) => one !== name)) })}
      >
        ×
      </button>
    </div>
  `;
  return html`
    <div class="values">
      <h2>Variables</h2>
      <${CodeField}
        label="Variables"
        placeholder=${'name = "value"'}
        value=${file.variables}
        fault=${fault}
        onInput=${(variables) => edit({ variables })}
      />
      ${flags.map(flag)}
      <p class="dim">
        ${flags.length > 0 && "A -var wins over the lines above. "}Whoever may read the job sees these values.
      </p>
    </div>
  `;
}

function NamespaceChoice({ draft }) {
  const names = namespaces();
  return (
    names.length > 1 &&
    html`
      <${Select}
        label="Namespace, unless the job names one"
        options=${names.map((name) => [name, `in ${name}`])}
        value=${draft.namespace}
        onChoose=${(namespace) => change(draft, { namespace })}
      />
    `
  );
}
