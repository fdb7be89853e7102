// ACL policies, and who has them. A client token sees only its own.
import { compareText, join, plural, some } from "../format.js";
import { html, useState } from "../html.js";
import { CURRENT, read } from "../live/api.js";
import { may } from "../live/session.js";
import { goFromHere, route } from "../route.js";
import { AccessPage, policyLink, tokenLink } from "./access-page.js";
import { ActionForm, Actions } from "./actions.js";
import {
  Facts,
  Filter,
  filterText,
  Heading,
  Paged,
  Source,
  Unread,
  useRecord,
  useTicks,
  useUnsaved,
} from "./parts.js";
import { RowLink, Table } from "./table.js";
import {
  CHANGED_MEANWHILE,
  LISTED_MAX,
  readNow,
  REREAD_MS,
  toToken,
  useList,
} from "./tokens.js";

const NAMES_SHOWN = 24;
const EXAMPLE = `namespace "default" {
  policy = "read"
}
node {
  policy = "read"
}
`;
/** What stands before the errors of a policy, as in Nomad. */
const PREAMBLE = /^policy 0 invalid: (1 error occurred:\s*\* )?/;
const NEW = { label: "New policy", Form: PolicyForm };
const DELETE = { label: "Delete", Form: DeleteForm };

const apiPath = (name) => `/v1/acl/policy/${encodeURIComponent(name)}`;

export function PoliciesView() {
  const name = route.parts.slice(1).join("/");
  // To the API, "self" is the list of the caller's policies.
  return name && name !== "self"
    ? html`<${Policy} key=${name} name=${name} />`
    : html`<${PolicyList} />`;
}

function PolicyList() {
  const { record, error } = useList("policies");
  const text = filterText();
  const matches = (one) => `${one.Name} ${one.Description}`.toLowerCase().includes(text);
  const columns = [
    {
      title: "Name",
      look: "name",
      value: (one) => one.Name,
      cell: (one) => html`<${RowLink} href=${policyLink(one.Name)}>${one.Name}<//>`,
    },
    { title: "Description", look: "prose", cell: (one) => one.Description },
  ];
  let content = html`<${Unread} what="policies" error=${error} />`;
  if (record?.length) {
    content = html`
      <div class="tools"><${Filter} label="Filter policies" /></div>
      <${Table} label="Policies" columns=${columns} rows=${record.filter(matches)} keyOf=${(one) => one.Name} order=${(a, b) => compareText(a.Name, b.Name)} empty="No policy matches this filter." />
    `;
  } else if (record)
    content = html`<p class="dim">A policy says what client tokens may do.</p>`;
  const count = record && plural(record.length, "policy", "policies");
  const title = count
    ? join(
        [
          record.length === LISTED_MAX && "The first",
          count,
          !may.doAnything() && "of this token",
        ],
        " ",
      )
    : "Policies";
  const actions = html`<${Actions} actions=${[may.doAnything() && NEW]} />`;
  return html`<${AccessPage} tab="Policies" title=${title} actions=${actions}>${content}<//>`;
}

/** Returns `holdersOf` a policy; null until they are read. */
function useHolders(name, reads) {
  const tokens = useList(may.doAnything() && "tokens", reads).record;
  const allRoles = useList(may.doAnything() && "roles", reads).record;
  return tokens && allRoles ? holdersOf(name, tokens, allRoles) : null;
}

const readHolders = async (name) =>
  holdersOf(name, await readNow("tokens"), await readNow("roles"));

/** The roles that have a policy, and the tokens, also by a role. */
function holdersOf(name, tokens, allRoles) {
  const roles = allRoles.filter((role) => role.Policies.some((one) => one.Name === name));
  const roleIds = new Set(roles.map((role) => role.ID));
  const has = (token) =>
    token.policies.includes(name) || token.roles.some((role) => roleIds.has(role.ID));
  return {
    roles: roles.map((role) => role.Name),
    tokens: tokens.map(toToken).filter(has),
    isPartial: Math.max(tokens.length, allRoles.length) === LISTED_MAX,
  };
}

function tasksOf({ JobACL: scope }) {
  if (!scope?.Namespace) return "";
  return `tasks of ${join([scope.Namespace, scope.JobID, scope.Group, scope.Task], " › ")}`;
}

function Policy({ name }) {
  const [reads, setReads] = useState(0);
  const version = `${useTicks(REREAD_MS)} ${reads}`;
  const { record, error } = useRecord(apiPath(name), CURRENT, version);
  const holders = useHolders(name, reads);
  const token = (one) => html`<a href=${tokenLink(one.id)}>${one.name}</a>`;
  let content = html`<${Unread} what="this policy" error=${error} />`;
  if (record) {
    const facts = {
      Tokens:
        holders &&
        (holders.tokens.length
          ? html`<span class="names"><${Paged} items=${holders.tokens} step=${NAMES_SHOWN} row=${token} /></span>`
          : "none"),
      Roles: join(holders?.roles ?? []),
      "Given to": tasksOf(record),
    };
    content = html`<${Facts} facts=${facts} /><${Source} label="Rules" text=${record.Rules} />`;
  } else if (error?.status === 404)
    content = html`<p class="dim">There is no such policy.</p>`;
  return html`
    <div class="stage alone record">
      <div class="title">
        <${Heading} trail=${[["Policies", policyLink()]]} title=${name}>
          <p class="dim">${record?.Description}</p>
        <//>
        <${Actions} actions=${[record && holders && DELETE]} policy=${record} holders=${holders} onChange=${() => setReads(reads + 1)} />
      </div>
      ${content}
    </div>
  `;
}

function PolicyForm({ onClose }) {
  const [policy, setPolicy] = useState({ Name: "", Description: "", Rules: EXAMPLE });
  const field = (name) => ({
    value: policy[name],
    onInput: ({ target }) => setPolicy((all) => ({ ...all, [name]: target.value })),
  });
  const isTyped = Boolean(policy.Description) || policy.Rules !== EXAMPLE;
  const { close, markSaved } = useUnsaved(isTyped, onClose);
  // Tokens keep the name of a policy that was deleted.
  const [reads, setReads] = useState(0);
  const holders = useHolders(policy.Name, reads);
  const users = holders && usersOf(policy, holders);
  async function create(reason, write) {
    const goOn = goFromHere();
    // The API has no "create only": a write replaces the policy of that name.
    const isTaken = await read(apiPath(policy.Name), CURRENT).catch((error) => {
      if (error.status !== 404) throw error;
    });
    if (isTaken)
      throw new Error(`The name “${policy.Name}” is taken. Nothing was changed.`);
    if (usersOf(policy, await readHolders(policy.Name)) !== users) {
      setReads(reads + 1);
      throw new Error(CHANGED_MEANWHILE);
    }
    await write(apiPath(policy.Name), policy, { reason }).catch((error) => {
      error.message = error.message.replace(PREAMBLE, "");
      throw error;
    });
    markSaved();
    goOn(policyLink(policy.Name));
  }
  return html`
    <${ActionForm} submit="Create the policy" consent=${users} choices=${policy.Name} reasonHint="new team" run=${create} done="${policy.Name} is created." onClose=${close}>
      <label>
        Name
        <input required pattern="[a-zA-Z0-9\\-]{1,128}" title="At most 128 letters, digits and hyphens" ...${field("Name")} />
      </label>
      ${users && html`<p class="is-closed">It applies at once to ${users}.</p>`}
      <label>Description <input ...${field("Description")} /></label>
      <label>
        Rules
        <textarea required autocapitalize="off" spellcheck=${false} ...${field("Rules")} />
      </label>
    <//>
  `;
}

/** "2 tokens (ann and eve), 1 role (crew)"; empty if nobody has the policy. */
function usersOf(policy, { tokens, roles }) {
  const named = (names, noun) =>
    names.length && `${plural(names.length, noun)} (${some(names)})`;
  const tokenNames = tokens.map((one) => one.name);
  return join([
    named(tokenNames, "token"),
    named(roles, "role"),
    tasksOf(policy),
    policy.Name === "anonymous" && "everybody without a token",
  ]);
}

const consentOf = (policy, holders) => `${policy.ModifyIndex} ${usersOf(policy, holders)}`;

function DeleteForm({ policy, holders, onChange, onClose }) {
  if (!policy || !holders) return null; // somebody else was quicker
  const { Name: name } = policy;
  const consent = consentOf(policy, holders);
  async function remove(reason, write) {
    const goOn = goFromHere();
    try {
      const now = await read(apiPath(name), CURRENT);
      if (consentOf(now, await readHolders(name)) !== consent) {
        throw new Error(CHANGED_MEANWHILE);
      }
      await write(apiPath(name), undefined, { method: "DELETE", reason });
    } finally {
      onChange();
    }
    goOn(policyLink());
  }
  const users = usersOf(policy, holders);
  const unused = holders.isPartial
    ? "Not all tokens could be checked: it may be in use."
    : "No token, role or task has it.";
  return html`
    <${ActionForm} submit="Delete ${name}" consent=${consent} reasonHint="unused" run=${remove} done="${name} is deleted." onClose=${onClose}>
      ${users ? html`<p class="is-down">It is in use by ${users}. What it allows or denies ends at once.</p>` : html`<p>${unused}</p>`}
    <//>
  `;
}
