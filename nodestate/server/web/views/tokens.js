// ACL tokens. The page reads only their list, which has no secrets. A new token's secret
// lives in the state of the view that made it.
import { byName, join, plural, shortId, span, when } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../html.js";
import { useStyle } from "../lazy.js";
import { CURRENT, read } from "../live/api.js";
import { may, session, signIn } from "../live/session.js";
import { goFromHere, route } from "../route.js";
import { AccessPage, policyLink, tokenLink } from "./access-page.js";
import { ActionForm, Actions } from "./actions.js";
import {
  Checkbox,
  Choice,
  Command,
  Facts,
  Filter,
  filterText,
  Heading,
  Paged,
  Unread,
  useRecord,
  useTicks,
} from "./parts.js";
import { RowLink, Table } from "./table.js";

useStyle("access");

export const REREAD_MS = 10_000;
export const LISTED_MAX = 10_000;
const BOXES_SHOWN = 24;
const NEW = { label: "New token", Form: TokenForm };
const DELETE = { label: "Delete", Form: DeleteForm };

const LISTED = { ...CURRENT, per_page: LISTED_MAX };
export const CHANGED_MEANWHILE =
  "Somebody has changed the access rules, so nothing was done.";

/** Read "tokens", "policies" or "roles". A write shows at once. */
export const useList = (noun, writes = 0) =>
  useRecord(noun && `/v1/acl/${noun}`, LISTED, `${useTicks(REREAD_MS)} ${writes}`);

/** The API has no compare-and-set for these, so a form reads them again before it writes. */
export const readNow = (noun) => read(`/v1/acl/${noun}`, LISTED);

export function toToken(raw) {
  const endsAt = Date.parse(raw.ExpirationTime) || Infinity;
  return {
    id: raw.AccessorID,
    name: raw.Name || shortId(raw.AccessorID),
    isManagement: raw.Type === "management",
    isOwn: raw.AccessorID === session.permissions.AccessorID,
    policies: raw.Policies ?? [],
    roles: raw.Roles ?? [],
    madeAt: Date.parse(raw.CreateTime),
    endsAt,
    isExpired: endsAt <= Date.now(),
  };
}

const roleNames = (token) => token.roles.map((role) => role.Name);
const rights = (token) =>
  token.isManagement
    ? "everything"
    : join([...token.policies, ...roleNames(token).map((name) => `role ${name}`)]);

function expiry({ endsAt, isExpired }) {
  if (endsAt === Infinity) return "never";
  return isExpired ? "has expired" : `in ${span(endsAt - Date.now())}`;
}

export function TokensView() {
  const [writes, setWrites] = useState(0);
  const { record, error } = useList(may.doAnything() && "tokens", writes);
  if (!may.doAnything()) {
    return html`
      <${AccessPage} tab="Tokens" title="Tokens">
        <p class="dim">Only a management token may see other tokens.</p>
      <//>
    `;
  }
  const props = {
    tokens: record?.map(toToken),
    error,
    onChange: () => setWrites((count) => count + 1),
  };
  const [, id] = route.parts;
  return id
    ? html`<${Token} key=${id} id=${id} ...${props} />`
    : html`<${TokenList} ...${props} />`;
}

function TokenList({ tokens, error, onChange }) {
  const [made, setMade] = useState(null);
  const text = filterText();
  const matches = (one) =>
    `${one.name} ${one.id} ${rights(one)}`.toLowerCase().includes(text);
  const columns = [
    {
      title: "Name",
      look: "name",
      value: (one) => one.name,
      cell: (one) => html`
        <${RowLink} href=${tokenLink(one.id)}>${one.name}<//>
        ${one.isOwn && html`<span class="dim"> in use here</span>`}
      `,
    },
    { title: "Rights", look: "prose", cell: rights },
    { title: "Accessor", look: "dim optional", cell: (one) => shortId(one.id) },
    {
      title: "Made",
      look: "dim optional",
      value: (one) => one.madeAt,
      cell: (one) => when(one.madeAt),
    },
    {
      title: "Expires",
      look: "dim right",
      value: (one) => Math.min(one.endsAt, Number.MAX_VALUE),
      cell: expiry,
    },
  ];
  const title = tokens
    ? `${tokens.length === LISTED_MAX ? "The first " : ""}${plural(tokens.length, "token")}`
    : "Tokens";
  const actions =
    !made && html`<${Actions} actions=${[NEW]} onChange=${onChange} onMade=${setMade} />`;
  return html`
    <${AccessPage} tab="Tokens" title=${title} actions=${actions}>
      ${made && html`<${NewSecret} made=${made} tokens=${tokens} onClose=${() => setMade(null)} />`}
      ${
        tokens
          ? html`
              <div class="tools"><${Filter} label="Filter by name or policy" /></div>
              <${Table} label="Tokens" columns=${columns} rows=${tokens.filter(matches)} keyOf=${(one) => one.id} order=${byName} empty="No token matches this filter." />
            `
          : html`<${Unread} what="tokens" error=${error} />`
      }
    <//>
  `;
}

function NewSecret({ made, tokens, onClose }) {
  const heading = useRef();
  // The first list may be older than the token.
  const wasListed = useRef(false);
  const listed = tokens?.find((one) => one.id === made.AccessorID);
  wasListed.current ||= Boolean(listed);
  const isVoid = listed ? listed.isExpired : wasListed.current && Boolean(tokens);
  const secret = html`
    <p class="dim">Copy it now: this page does not show it again.</p>
    <${Command} text=${made.SecretID} />
  `;
  useLayoutEffect(() => heading.current.focus(), []);
  return html`
    <section class="box secret" aria-label="New secret">
      <h2 tabindex="-1" ref=${heading}>The secret of ${toToken(made).name}</h2>
      ${isVoid ? html`<p class="is-closed" role="alert">The token was deleted, or has expired.</p>` : secret}
      <p><button class="button main" onClick=${onClose}>Done</button></p>
    </section>
  `;
}

function Token({ id, tokens, error, onChange }) {
  const token = tokens?.find((one) => one.id === id);
  const policy = (name) => html`<a href=${policyLink(name)}>${name}</a>`;
  let content = html`<${Unread} what="tokens" error=${error} />`;
  if (token) {
    const facts = {
      Accessor: html`<code>${id}</code>`,
      Type: token.isManagement ? "management: it may do everything" : "client",
      Policies:
        token.policies.length &&
        html`<span class="names">${token.policies.map(policy)}</span>`,
      Roles: join(roleNames(token)),
      Made: when(token.madeAt),
      Expires: expiry(token),
    };
    content = html`<${Facts} facts=${facts} />`;
  } else if (tokens) content = html`<p class="dim">There is no such token.</p>`;
  return html`
    <div class="stage alone record">
      <div class="title">
        <${Heading} trail=${[["Tokens", tokenLink()]]} title=${token?.name ?? "Token"}>
          <p class="dim">${token?.isOwn && "You are signed in with this token."}</p>
        <//>
        <${Actions} actions=${[token && DELETE]} ...${{ token, tokens, onChange }} />
      </div>
      ${content}
    </div>
  `;
}

/** Checkboxes for the policies or roles of a new token. */
function Boxes({ label, records, chosen, onChoose }) {
  const box = ({ Name: name }) => html`
    <${Checkbox} key=${name} label=${name} checked=${chosen.includes(name)} onChange=${(isOn) => onChoose(isOn ? [...chosen, name] : chosen.filter((one) => one !== name))} />
  `;
  return html`
    <fieldset class="names">
      <legend>${label}</legend>
      <${Paged} items=${records} step=${BOXES_SHOWN} row=${box} />
    </fieldset>
  `;
}

/** A typed time, such as "1d 12h", as the servers read it: they know no days. */
function toTtl(typed) {
  const text = typed.replaceAll(" ", "");
  if (!/^(\d+(\.\d+)?[dhms])*$/.test(text)) {
    throw new Error("Give the expiry in days, hours or minutes, such as 7d, 8h or 30m.");
  }
  return text.replace(/([\d.]+)d/g, (_, days) => `${days * 24}h`);
}

/** Throw a refusal, in the page's words if it is of the expiry. */
function explainExpiry(error) {
  const [, side, bound] =
    /expiration time cannot be (more|less) than (\S+)/i.exec(error.message) ?? [];
  if (!side) throw error;
  const limit = `${side === "more" ? "most" : "least"} ${bound.replace(/(?<=[hm])(0m)?0s$/, "")}`;
  throw new Error(`These servers allow an expiry of at ${limit}. No token was made.`);
}

function TokenForm({ onMade, onChange, onClose }) {
  const [fields, setFields] = useState({
    name: "",
    type: "client",
    ttl: "",
    policies: [],
    roles: [],
  });
  const set = (name) => (value) => setFields((all) => ({ ...all, [name]: value }));
  const typed = (name) => (event) => set(name)(event.target.value);
  const [reads, setReads] = useState(0);
  const policies = useList("policies", reads);
  const roles = useList("roles", reads).record ?? [];
  const isClient = fields.type === "client";
  // A policy or role that is deleted meanwhile loses its box, and must not be sent unseen.
  const among = (records = [], names) =>
    names.filter((name) => records.some((one) => one.Name === name));
  const ticked = {
    policies: among(policies.record, fields.policies),
    roles: among(roles, fields.roles),
  };
  const goneOf = (noun) => fields[noun].filter((name) => !ticked[noun].includes(name));
  const gone = join([...goneOf("policies"), ...goneOf("roles")]);

  async function create(reason, write) {
    if (isClient && !ticked.policies.length && !ticked.roles.length) {
      throw new Error("A client token needs a policy or a role.");
    }
    for (const [noun, names] of Object.entries(ticked)) {
      if (among(await readNow(noun), names).length === names.length) continue;
      setReads(reads + 1);
      throw new Error(CHANGED_MEANWHILE);
    }
    const body = {
      Name: fields.name.trim(),
      Type: fields.type,
      ExpirationTTL: toTtl(fields.ttl),
      ...(isClient && {
        Policies: ticked.policies,
        Roles: ticked.roles.map((Name) => ({ Name })),
      }),
    };
    const made = await write("/v1/acl/token", body, { reason })
      .catch(explainExpiry)
      .finally(onChange);
    if (!made)
      throw new Error(
        "The token is made, but its secret did not arrive. Delete it, and try again.",
      );
    onMade(made);
  }
  let grants = html`<${Unread} what="policies" error=${policies.error} />`;
  if (!isClient) {
    grants = html`<p class="is-closed">It may do everything, also make and delete tokens.</p>`;
  } else if (policies.record?.length) {
    grants = html`
      <${Boxes} label="Policies" records=${policies.record} chosen=${fields.policies} onChoose=${set("policies")} />
      ${roles.length > 0 && html`<${Boxes} label="Roles" records=${roles} chosen=${fields.roles} onChoose=${set("roles")} />`}
    `;
  } else if (policies.record) {
    grants = html`<p class="dim">There is no policy yet: make one under “Policies” first.</p>`;
  }
  return html`
    <${ActionForm} submit="Create the token" consent=${gone} reasonHint="new colleague" run=${create} done="The token ${fields.name.trim()} is created." onClose=${onClose}>
      <label>
        Name
        <input required placeholder="Who uses it: the history shows this" value=${fields.name} onInput=${typed("name")} />
      </label>
      <${Choice} label="Type" options=${["client", "management"]} value=${fields.type} onChoose=${set("type")} />
      ${grants}
      ${gone && html`<p class="is-closed">Deleted meanwhile, and left out: ${gone}.</p>`}
      <label>
        Expires after
        <input placeholder="e.g. 8h; never, if left empty" value=${fields.ttl} onInput=${typed("ttl")} />
      </label>
    <//>
  `;
}

/** What is said of the deletion of a token, given all `tokens`. */
function warningsOf(id, tokens) {
  const token = tokens.find((one) => one.id === id);
  if (!token) return [];
  const others = tokens.filter(
    (one) => one !== token && one.isManagement && !one.isExpired,
  );
  const isLasting = (one) => one.endsAt === Infinity;
  const isLast =
    token.isManagement && (!others.length || (isLasting(token) && !others.some(isLasting)));
  return [
    token.isOwn && "It is the token in use here: you will be signed out.",
    isLast &&
      `It is the last management token${others.length ? " that does not expire" : ""}. For a new one, somebody has to reset the ACL bootstrap on the leader's disk.`,
  ].filter(Boolean);
}

function consentOf(id, tokens) {
  const token = tokens.find((one) => one.id === id);
  return JSON.stringify(token && [token.name, rights(token), warningsOf(id, tokens)]);
}

function DeleteForm({ token, tokens, onChange, onClose }) {
  if (!token) return null; // somebody else was quicker
  const warnings = warningsOf(token.id, tokens);
  const consent = consentOf(token.id, tokens);
  async function remove(reason, write) {
    const goOn = goFromHere();
    try {
      const now = consentOf(token.id, (await readNow("tokens")).map(toToken));
      if (now !== consent) throw new Error(CHANGED_MEANWHILE);
      await write(`/v1/acl/token/${token.id}`, undefined, { method: "DELETE", reason });
    } finally {
      onChange();
    }
    goOn(tokenLink());
    if (token.isOwn) signIn("");
  }
  return html`
    <${ActionForm} submit="Delete ${token.name}" consent=${consent} reasonHint="has left" run=${remove} done="${token.name} is deleted." onClose=${onClose}>
      <p>Whoever uses it is refused at once. This cannot be undone.</p>
      ${warnings.map((text) => html`<p class="is-down">${text}</p>`)}
    <//>
  `;
}
