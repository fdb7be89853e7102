// Variables. Their values live only in the state of the component that has read them:
// never in the address or in storage, and in the document only once they are asked for.
import { byName, join, moment, plural, when } from "../format.js";
import { html, useEffect, useRef, useState } from "../html.js";
import { asInTextArea, withEdit } from "../line-ends.js";
import { CURRENT } from "../live/api.js";
import { may, session } from "../live/session.js";
import { address, go, goFromHere, route, splitKey, variableLink } from "../route.js";
import { ActionForm, Actions } from "./actions.js";
import {
  Blank,
  Filter,
  filterText,
  Heading,
  Unread,
  useRecord,
  useTicks,
  useUnsaved,
} from "./parts.js";
import { RowLink, Table } from "./table.js";

/** Only a management token gets events of variables, so the list is read again. */
const LIST_REREAD_MS = 10_000;
const ENTRY_REREAD_MS = 2000;
const LISTED_MAX = 20_000;
const PATH_PATTERN = "[a-zA-Z0-9_~\\/\\-]{1,128}";
const HIDDEN = "••••••••";
const LOCKED = "It is locked, so only its holder can change it.";
const BLANK = { name: "", value: "", isShown: true };

const NEW = { label: "New variable", Form: VariableForm };
const OPEN = { label: "Open by path", Form: OpenForm };
const EDIT = { label: "Edit", Form: VariableForm };
const DELETE = { label: "Delete", Form: DeleteForm };

const apiPath = (path) => `/v1/var/${encodeURIComponent(path)}`;
// The addresses are those of Nomad's UI.
const folderLink = (parts) => address(["variables", parts.length && "path", ...parts]);

/** The folders above a path, from the top. */
const trailTo = (parts) =>
  parts.map((_, depth) => [
    parts[depth - 1] ?? "Variables",
    folderLink(parts.slice(0, depth)),
  ]);

export function VariablesView() {
  if (!may.withVariables("list", "read", "write", "destroy")) {
    return html`
      <${Blank} title="Your token may not use variables">
        <p>It needs a policy with a variables block.</p>
      <//>
    `;
  }
  const [kind, ...parts] = route.parts;
  if (kind !== "var") return html`<${Folder} key=${route.id} parts=${parts} />`;
  const [path, namespace] = splitKey(parts.join("/"));
  return html`<${Variable} key=${route.id} path=${path} namespace=${namespace} />`;
}

function Folder({ parts }) {
  const prefix = parts.map((part) => `${part}/`).join("");
  const { record, error } = useRecord(
    "/v1/vars",
    { namespace: "*", prefix, per_page: LISTED_MAX },
    useTicks(LIST_REREAD_MS),
  );
  const actions = [!may.doAnything() && OPEN, may.withVariables("write") && NEW];
  const extent = may.doAnything() ? "" : " that your token may list";
  let content = html`<${Unread} what="variables" error=${error} />`;
  if (!may.withVariables("list")) {
    content = html`<p class="dim">Your token may not list variables.</p>`;
  } else if (record?.length) {
    content = html`<${Entries} variables=${record} parts=${parts} prefix=${prefix} />`;
  } else if (record) {
    content = html`<p class="dim">There is no variable here${extent}.</p>`;
  }
  const count = record?.length && plural(record.length, "variable");
  return html`
    <div class="stage alone record">
      <div class="title">
        <${Heading} trail=${trailTo(parts)} title=${prefix || "Variables"}>
          <p class="dim">
            ${record?.length === LISTED_MAX && "The first "}${count ? `${count}${extent}.` : ""}
          </p>
        <//>
        <${Actions} actions=${actions} path=${prefix} namespace="default" />
      </div>
      ${content}
    </div>
  `;
}

/** What is right in a folder, or with a filter whatever matches below it. */
function Entries({ variables, parts, prefix }) {
  const text = filterText();
  const entries = new Map();
  for (const {
    Path: path,
    Namespace: namespace,
    ModifyTime: time,
    Lock: lock,
  } of variables) {
    if (!path.toLowerCase().includes(text)) continue;
    const name = path.slice(prefix.length);
    const folder = text ? "" : /^[^/]+(?=\/)/.exec(name)?.[0];
    const href = folder ? folderLink([...parts, folder]) : variableLink(path, namespace);
    const known = entries.get(href) ?? { count: 0, at: 0 };
    entries.set(href, {
      href,
      name: folder ? `${folder}/` : name || path,
      namespace: folder ? "" : namespace,
      isLocked: !folder && Boolean(lock),
      count: known.count + 1,
      at: Math.max(known.at, time / 1e6),
    });
  }
  const columns = [
    {
      title: "Path",
      look: "name",
      value: (one) => one.name,
      cell: (one) => html`
        <${RowLink} href=${one.href}>${one.name}<//>
        ${!one.namespace && html`<span class="dim"> ${plural(one.count, "variable")}</span>`}
        ${one.isLocked && html`<span class="dim"> locked</span>`}
      `,
    },
    { title: "Namespace", look: "dim", cell: (one) => one.namespace },
    {
      title: "Changed",
      look: "dim right",
      value: (one) => one.at,
      cell: (one) => when(one.at),
    },
  ];
  return html`
    <div class="tools"><${Filter} label="Filter by path" /></div>
    <${Table}
      label="Variables"
      columns=${columns}
      rows=${[...entries.values()]}
      keyOf=${(one) => one.href}
      order=${(a, b) => Boolean(a.namespace) - Boolean(b.namespace) || byName(a, b)}
      empty="No variable matches this filter."
    />
  `;
}

/**
 * Returns `{record, error, reread}`, and `changedAt` if the variable has changed since it was
 * first read. While `isOutdated`, the record's values are known to be old.
 *
 * Each read of the values is in the audit log, so they are read again only when the variable's
 * entry in the list has changed. Whoever may read a variable may list it.
 */
function useVariable(path, namespace) {
  const [reads, setReads] = useState(0);
  const reread = () => setReads((count) => count + 1);
  const { record, error } = useRecord(apiPath(path), { namespace, ...CURRENT }, reads);
  const { record: list } = useRecord(
    "/v1/vars",
    { namespace, prefix: path, per_page: 1 },
    useTicks(ENTRY_REREAD_MS),
  );
  const entry = list?.find((one) => one.Path === path);
  const isOutdated = entry?.ModifyIndex > record?.ModifyIndex;
  const hasComeOrGone = entry ? error?.status === 404 : Boolean(list && record);
  useEffect(() => {
    if (isOutdated || hasComeOrGone) reread();
  }, [isOutdated, hasComeOrGone, entry?.ModifyIndex]);
  const first = useRef();
  first.current ??= record?.ModifyIndex;
  const latest = isOutdated ? entry : record;
  const changedAt =
    record && latest.ModifyIndex !== first.current && latest.ModifyTime / 1e6;
  return { record, error, reread, changedAt, isOutdated };
}

function Variable({ path, namespace }) {
  const { record, error, reread, changedAt, isOutdated } = useVariable(path, namespace);
  const lock = record?.Lock;
  const actions = [
    record && !lock && may.withVariables("write") && EDIT,
    (record || error?.status === 403) && !lock && may.withVariables("destroy") && DELETE,
  ];
  const changed = record && `changed ${when(record.ModifyTime / 1e6)}`;
  const isReadOnly = record && !lock && !actions.some(Boolean);
  const item = ([name, value]) => html`
    <${Item} key=${name + record.ModifyIndex} name=${name} value=${value} />
  `;
  let content = html`<${Unread} what="this variable" error=${error} />`;
  const items = Object.entries(record?.Items ?? {});
  if (isOutdated) content = html`<${Unread} what="its new values" />`;
  else if (items.length) content = html`<div class="items">${items.map(item)}</div>`;
  else if (record) content = html`<p class="dim">It has no items.</p>`;
  else if (error?.status === 404)
    content = html`<p class="dim">There is no such variable.</p>`;
  return html`
    <div class="stage alone record">
      <div class="title">
        <${Heading} trail=${trailTo(path.split("/"))} title=${path}>
          <p class="dim">${join([`In ${namespace}`, changed])}.</p>
        <//>
        <${Actions}
          actions=${actions}
          ...${{ path, namespace, record, error }}
          onChange=${reread}
        />
        ${isReadOnly && html`<p class="dim">Your token may not change it.</p>`}
      </div>
      ${changedAt && html`<p class="is-closed" aria-live="polite">It was changed at ${moment(changedAt)}, while it was open here.</p>`}
      ${
        lock &&
        html`
          <p>
            <strong>Locked</strong> with the fencing number ${lock.Index}: only its holder can
            change it. The lock ends when it is released, or twice ${lock.TTL} and a delay of${" "}
            ${lock.LockDelay} after its last renewal. An operator can take it from its holder
            with <code>nodestate var unlock</code>.
          </p>
        `
      }
      ${content}
    </div>
  `;
}

function Item({ name, value }) {
  const [isShown, setShown] = useState(false);
  const [copyLabel, setCopyLabel] = useState("Copy");
  const copy = () =>
    navigator.clipboard.writeText(value).then(
      () => setCopyLabel("Copied"),
      () => setCopyLabel("Not copied"),
    );
  const verb = isShown ? "Hide" : "Show";
  return html`
    <div>
      <strong>${name}</strong>
      <code class=${isShown ? "" : "faint"}>${isShown ? value : HIDDEN}</code>
      <span class="buttons">
        <button class="button" aria-label="${verb} ${name}" onClick=${() => setShown(!isShown)}>
          ${verb}
        </button>
        ${
          navigator.clipboard &&
          html`
            <button class="button" aria-label="${copyLabel} ${name}" onClick=${copy}>
              ${copyLabel}
            </button>
          `
        }
      </span>
    </div>
  `;
}

/** Returns the path and namespace that are typed, and their fields. */
function usePlace(initial) {
  const [place, setPlace] = useState(initial);
  const namespaces = Object.keys(session.permissions.Namespaces);
  const fields = html`
    <div class="pair">
      <label>
        Namespace
        <input
          required
          list="namespaces"
          value=${place.namespace}
          onInput=${(event) => setPlace({ ...place, namespace: event.target.value })}
        />
      </label>
      <datalist id="namespaces">${namespaces.map((name) => html`<option value=${name} />`)}</datalist>
      <label>
        Path
        <input
          required
          data-first
          pattern=${PATH_PATTERN}
          title="At most 128 letters, digits and the signs _ ~ / -"
          placeholder="e.g. nomad/jobs/web"
          value=${place.path}
          onInput=${(event) => setPlace({ ...place, path: event.target.value })}
        />
      </label>
    </div>
  `;
  return [place, fields];
}

function OpenForm({ path, namespace, onClose }) {
  const [place, fields] = usePlace({ path, namespace });
  const open = () => go(variableLink(place.path, place.namespace));
  return html`<${ActionForm} submit="Open" run=${open} onClose=${onClose}>${fields}<//>`;
}

/** Write with compare-and-set. The answer to a conflict has the values: it is not shown. */
async function change(write, { path, namespace }, cas, method, body, reason, onChange) {
  try {
    await write(apiPath(path), body, {
      method,
      query: { namespace, cas: cas ?? [] },
      reason,
    });
  } catch (error) {
    if (error.status !== 409 || !error.message.startsWith("{")) throw error;
    if (JSON.parse(error.message).Lock) throw new Error(`${LOCKED} Nothing was changed.`);
    throw new Error(
      cas || method === "DELETE"
        ? "Somebody has changed or deleted it meanwhile, so nothing was done."
        : "There is a variable at this path already. Nothing was changed.",
    );
  } finally {
    onChange?.();
  }
}

/** The rows of the form: the `stored` items, with the user's `edits` laid over them. */
function itemsOf(stored, edits) {
  const items = new Map([...stored].map(([id, value]) => [id, { id, name: id, value }]));
  for (const [id, edit] of edits) {
    const isOnlyShown = !edit.isRemoved && !("value" in edit);
    if (isOnlyShown && !items.has(id)) continue; // somebody has removed it
    items.set(id, { id, ...items.get(id), ...edit });
  }
  return [...items.values()].filter((item) => !item.isRemoved);
}

/** What saving does to the changes that others have made since the form was opened. */
function clashOf(opened, stored, items) {
  const saved = new Map(items.map(({ name, value }) => [name, value]));
  const keys = new Set([...opened.keys(), ...stored.keys()]);
  const theirs = [...keys].filter((key) => opened.get(key) !== stored.get(key));
  if (!theirs.length) return "";
  const undone = theirs.filter((key) => saved.get(key) !== stored.get(key));
  const outcome = undone.length
    ? `overwrites their ${join(undone)}`
    : "keeps their changes";
  return `Others have changed ${join(theirs)} since you began. Saving ${outcome}.`;
}

function VariableForm({ path, namespace, record, error, onChange, onClose }) {
  const [opened] = useState(record);
  // The items of a variable that is deleted meanwhile stay in the form.
  const latest = useRef();
  latest.current = record ?? latest.current;
  const itemMap = (variable) => new Map(Object.entries(variable?.Items ?? {}));
  const stored = itemMap(latest.current);
  const [place, placeFields] = usePlace({ path, namespace });
  // Only what the user has touched is kept here, so it outlasts a conflict.
  const [edits, setEdits] = useState(() => new Map(opened ? [] : [[0, BLANK]]));
  const items = itemsOf(stored, edits);
  const edit = ({ id }, changes) =>
    setEdits((all) => new Map(all).set(id, { ...all.get(id), ...changes }));
  const type = (item, changes) =>
    edit(item, { name: item.name, value: item.value, ...changes });
  const isTyped = ({ id, name, value }) =>
    stored.has(id) ? name !== id || value !== stored.get(id) : Boolean(name || value);
  const { close, markSaved } = useUnsaved(items.some(isTyped), onClose);
  const cas = record?.ModifyIndex ?? 0;
  const clash =
    error?.status === 404
      ? "Somebody has deleted it since you began. Saving creates it again."
      : clashOf(itemMap(opened), stored, items);

  async function save(reason, write) {
    const goOn = goFromHere();
    const names = items.map((item) => item.name);
    const twice = names.find((name, position) => names.indexOf(name) < position);
    if (twice) throw new Error(`The key “${twice}” is there twice.`);
    const body = {
      Items: Object.fromEntries(items.map(({ name, value }) => [name, value])),
    };
    await change(write, place, cas, "PUT", body, reason, onChange);
    markSaved();
    if (!opened) goOn(variableLink(place.path, place.namespace));
  }
  // Spelling is not checked: some browsers send what they check to a server.
  const valueField = (item) => html`
    <textarea
      aria-label="Value of ${item.name || "the new key"}"
      placeholder="Value"
      rows="1"
      autocomplete="off"
      autocapitalize="off"
      spellcheck=${false}
      value=${asInTextArea(item.value)}
      onInput=${(event) => type(item, { value: withEdit(item.value, event.target.value) })}
    />
  `;
  const row = (item) => html`
    <div key=${item.id} class="pair">
      <input
        required
        aria-label="Key"
        placeholder="Key"
        spellcheck=${false}
        value=${item.name}
        onInput=${(event) => type(item, { name: event.target.value })}
      />
      ${
        item.isShown
          ? valueField(item)
          : html`
              <button type="button" class="button" onClick=${() => edit(item, { isShown: true })}>
                <span class="cut">Show and change ${item.name}</span>
              </button>
            `
      }
      <button
        type="button"
        class="icon"
        aria-label="Remove ${item.name || "the new key"}"
        disabled=${items.length === 1}
        onClick=${() => edit(item, { isRemoved: true })}
      >
        ×
      </button>
    </div>
  `;
  return html`
    <${ActionForm}
      submit="${opened ? "Save" : "Create"} ${place.path}"
      reasonHint="rotated"
      consent=${String(cas)}
      obstacle=${error?.status === 403 ? "Your token may no longer read it." : record?.Lock && LOCKED}
      run=${save}
      done="${place.path} is saved."
      onClose=${close}
    >
      ${!opened && placeFields} ${items.map(row)}
      <p>
        <button type="button" class="link" onClick=${() => edit({ id: Math.random() }, BLANK)}>
          Add a key
        </button>
      </p>
      ${clash && html`<p class="is-closed">${clash}</p>`}
    <//>
  `;
}

function DeleteForm({ path, namespace, record, error, onChange, onClose }) {
  // Without the right to read it, there is no index to go by.
  const cas = record?.ModifyIndex;
  const obstacle =
    error?.status === 404 ? "Somebody has deleted it already." : record?.Lock && LOCKED;
  const keys = Object.keys(record?.Items ?? {});
  async function remove(reason, write) {
    const goOn = goFromHere();
    await change(write, { path, namespace }, cas, "DELETE", undefined, reason, onChange);
    goOn(folderLink(path.split("/").slice(0, -1)));
  }
  return html`
    <${ActionForm} submit="Delete ${path}" consent=${String(cas)} obstacle=${obstacle} reasonHint="unused" run=${remove} done="${path} is deleted." onClose=${onClose}>
      <p>Its values in the namespace ${namespace} are gone for good${keys.length > 0 && `: ${join(keys)}`}. Templates that read it are affected at once.</p>
    <//>
  `;
}
