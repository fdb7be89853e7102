// Job files: reading the one that a version was run with, and from a file to a plan.
// A file is `{text, variables, flags}`: HCL or JSON, a variable file, and values of `-var`.
import { CURRENT, readUntil, sleep } from "./api.js";
import { may } from "./session.js";

const TRIES_MAX = 5;
const RETRY_MS = 400;
const NEVER = new AbortController().signal;
const SERVER_FIELDS = `Status StatusDescription Stable Stop Version SubmitTime CreateIndex
  ModifyIndex JobModifyIndex`.split(/\s+/);
/** The servers keep these blocks as they were sent: without its nulls, one is another. */
const OPAQUE_BLOCKS = ["Config", "Connect", "CSIPluginConfig", "Policy", "Vault"];

export const JOB_CHANGED = "The job has changed meanwhile, so nothing was done.";
export const EMPTY_FILE = { text: "", variables: "", flags: {} };
export const isJson = (text) => /^\s*\{/.test(text);
const pathOf = (name) => `/v1/job/${encodeURIComponent(name)}`;

/** A fault in the field "text" or "variables" of a file; `line` counts from 1. */
class FileError extends Error {
  constructor(message, field, line) {
    super(message);
    Object.assign(this, { field, line });
  }
}

/** Numbers that JavaScript would change, such as 1.0 or 20 digits, stay as written. */
const parseExactly = (text) =>
  JSON.parse(text, (_, value, { source } = {}) =>
    typeof value === "number" && source && source !== String(value)
      ? JSON.rawJSON(source)
      : value,
  );

/** Ask what is true now, through a failover. What is not there is null. */
async function ask(path, query, body) {
  for (let tries = 1; ; tries++) {
    try {
      const options = { body, isText: true };
      return parseExactly(await readUntil(NEVER, path, { ...query, ...CURRENT }, options));
    } catch (error) {
      if (error.status === 404 && !body) return null;
      if (![0, 502, 503, 504].includes(error.status) || tries === TRIES_MAX) throw error;
    }
    await sleep(RETRY_MS);
  }
}

const readJob = (name, namespace) => ask(pathOf(name), { namespace });
const readSubmission = ({ ID: name, Namespace: namespace, Version: version }) =>
  ask(`${pathOf(name)}/submission`, { namespace, version });

export const fileOf = (submission) => ({
  text: submission.Source,
  variables: submission.Variables,
  flags: submission.VariableFlags ?? {},
});

/** Return the job as it is now, and the file of a version, or else that version as JSON. */
export async function openJob({ name, namespace, version }, asJson) {
  const current = await readJob(name, namespace);
  if (!current) throw new Error(`There is no job ${name} in ${namespace}.`);
  let record = current;
  if (version && version !== String(current.Version)) {
    const kept = await ask(`${pathOf(name)}/versions`, { namespace });
    record = kept?.Versions.find((one) => String(one.Version) === version);
    if (!record) throw new Error(`The servers do not keep version ${version}.`);
  }
  const submission = !asJson && (await readSubmission(record));
  if (submission?.Source) return { current, file: fileOf(submission) };
  const written = Object.entries(record).filter(([key]) => !SERVER_FIELDS.includes(key));
  const text = JSON.stringify(withoutNulls(Object.fromEntries(written)), null, 2);
  return { current, file: { ...EMPTY_FILE, text } };
}

function withoutNulls(value) {
  if (Array.isArray(value)) return value.map(withoutNulls);
  if (value?.constructor !== Object) return value;
  const set = Object.entries(value).filter(([, one]) => one !== null);
  return Object.fromEntries(
    set.map(([key, one]) => [key, OPAQUE_BLOCKS.includes(key) ? one : withoutNulls(one)]),
  );
}

/** The servers take the keys of a job in any case. */
const keyIn = (object, name) =>
  Object.keys(object ?? {}).findLast((key) => key.toLowerCase() === name.toLowerCase());
const valueIn = (object, name) => object?.[keyIn(object, name)];

function jsonError(text) {
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message;
  }
}

/** Chromium names no line for an unexpected token: find the shortest text that has it. */
function lineOfJsonError(text) {
  const named = /line (\d+) column/.exec(jsonError(text));
  if (named) return Number(named[1]);
  let [low, high] = [0, text.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (jsonError(text.slice(0, middle)).startsWith("Unexpected token")) high = middle;
    else low = middle + 1;
  }
  return text.slice(0, low - 1).split("\n").length;
}

function parseJson(text) {
  const problem = jsonError(text);
  if (problem) {
    const message = problem.replace(/ in JSON at position.*|, (\.\.\.)?".*/s, "");
    throw new FileError(`Invalid JSON; ${message}.`, "text", lineOfJsonError(text));
  }
  const sent = parseExactly(text);
  return valueIn(sent, "Job") ?? sent;
}

/** With `isStrict`, as for `job run`, a value for an undeclared variable is an error. */
async function parse({ text, variables, flags }, namespace, isStrict = false) {
  if (isJson(text)) return parseJson(text);
  const body = {
    JobHCL: text,
    Variables: variables,
    VariableFlags: flags,
    StrictVariables: isStrict,
  };
  try {
    return await ask("/v1/jobs/parse", { namespace }, body);
  } catch (error) {
    const place = /^Failed to parse job: (input|variables)\.hcl:(\d+),[\d,-]+: (.*)/s;
    const [, name, line, message] = place.exec(error.message) ?? [];
    if (!name) throw error;
    throw new FileError(message, name === "input" ? "text" : "variables", Number(line));
  }
}

/**
 * Whether the variables that are stored with a file have a fault. Nomad joins several variable
 * files into one text, which may set a name twice, or mix HCL with JSON.
 */
export async function hasFaultyVariables(file, namespace) {
  if (!file.variables) return false;
  try {
    await parse(file, namespace);
    return false;
  } catch (error) {
    // Any other fault is told by the plan.
    return error.message.includes("variables.hcl") || error.field === "variables";
  }
}

const groupsOf = (job) => [valueIn(job, "TaskGroups") ?? []].flat();
const countOf = (group) =>
  valueIn(group, "Count") ?? valueIn(valueIn(group, "Scaling"), "Min") ?? 1;
const countsOf = (job) =>
  new Map(groupsOf(job).map((group) => [valueIn(group, "Name"), countOf(group)]));

/** The count of each group as a file has it; null if the file cannot be read here. */
export async function countsInFile(file, namespace) {
  try {
    return countsOf(await parse(file, namespace));
  } catch (error) {
    if (error instanceof FileError || [400, 403, 413].includes(error.status)) return null;
    throw error;
  }
}

/**
 * The groups whose count in `job` may undo a scaling, each `{name, now, written, isKept}`.
 * Unless `choices` says otherwise, a count is kept if the user has left its line alone.
 */
async function scaledGroups(job, current, choices) {
  const counts = countsOf(job);
  const differing = current.TaskGroups.filter(
    (group) => counts.has(group.Name) && counts.get(group.Name) !== group.Count,
  );
  const submission = differing.length > 0 && (await readSubmission(current));
  if (!submission?.Source) return [];
  const filed = await countsInFile(fileOf(submission), current.Namespace);
  return differing
    .filter((group) => filed?.get(group.Name) !== group.Count)
    .map(({ Name: name, Count: now }) => {
      const written = counts.get(name);
      const isLeftAlone = !filed || filed.get(name) === written;
      return { name, now, written, isKept: choices.get(name) ?? isLeftAlone };
    });
}

/** Plan a file. `fallback` is the namespace of a job that names none. */
export async function planFile(file, fallback, choices) {
  const job = await parse(file, fallback, true);
  const name = valueIn(job, "ID");
  if (!name || typeof name !== "string") throw new Error("The job has no ID.");
  const namespace = String(valueIn(job, "Namespace") || fallback);
  const mayRead = may.inNamespace(namespace, "read-job");
  const current = mayRead ? await readJob(name, namespace) : null;
  const scaled = current ? await scaledGroups(job, current, choices) : [];
  for (const group of groupsOf(job)) {
    const kept = scaled.find((one) => one.isKept && one.name === valueIn(group, "Name"));
    if (kept) group[keyIn(group, "Count") ?? "Count"] = kept.now;
  }
  const answer = await ask(`${pathOf(name)}/plan`, { namespace }, { Job: job, Diff: true });
  if (mayRead && answer.JobModifyIndex !== (current?.JobModifyIndex ?? 0)) {
    throw new Error(`${name} was changed during the plan. Plan again.`);
  }
  const key = `${name}@${namespace}`;
  return { file, job, name, namespace, key, current, scaled, answer };
}

/** Plan to run a kept version of a job, with other `counts` by group. */
export async function planVersion({ name, namespace }, version, counts) {
  if (!Object.values(counts ?? {}).every((one) => Number.isSafeInteger(one) && one >= 0)) {
    throw new Error("A count is a whole number, 0 or more.");
  }
  return ask(
    `${pathOf(name)}/plan`,
    { namespace },
    { JobVersion: version, Counts: counts, Diff: true },
  );
}

/** Write with a `body` that names the job's index or version, which must not have changed. */
export async function writeUnlessChanged(write, path, body, namespace, reason) {
  try {
    await write(path, body, { query: { namespace }, reason });
  } catch (error) {
    if (!/enforcing (job modify index|version)/i.test(error.message)) throw error;
    throw Object.assign(new Error(JOB_CHANGED), {
      isConflict: true,
    });
  }
}

/** Register a job, unless it has changed since it had the `index`; 0 is for a new job. */
function register(write, job, namespace, index, submission, reason) {
  const body = {
    Job: job,
    EnforceIndex: true,
    JobModifyIndex: index,
    Submission: submission,
  };
  return writeUnlessChanged(write, "/v1/jobs", body, namespace, reason);
}

export function runPlan(write, { file, job, namespace, answer }, reason) {
  const submission = isJson(file.text)
    ? { Source: file.text, Format: "json" }
    : {
        Source: file.text,
        Format: "hcl2",
        Variables: file.variables,
        VariableFlags: file.flags,
      };
  return register(write, job, namespace, answer.JobModifyIndex, submission, reason);
}

/** Run a stopped job as it was, with its file, if it still has the `index`. */
export async function startJob(write, name, namespace, index, reason) {
  const current = await readJob(name, namespace);
  if (!current) throw new Error(`There is no job ${name} in ${namespace}.`);
  const kept = await readSubmission(current);
  const { Source, Format, Variables, VariableFlags } = kept ?? {};
  const submission = kept && { Source, Format, Variables, VariableFlags };
  await register(write, { ...current, Stop: false }, namespace, index, submission, reason);
}
