// Who may read the page, and signing in with an ACL token.
import { join } from "../format.js";
import { html } from "../html.js";
import { lazy } from "../lazy.js";
import { token } from "../live/api.js";
import { may, session, signIn } from "../live/session.js";
import { go, link, route } from "../route.js";
import { AccessPage } from "./access-page.js";
import { Blank, Facts } from "./parts.js";

const TokensView = lazy(() => import("./tokens.js"), "TokensView");
const PoliciesView = lazy(() => import("./policies.js"), "PoliciesView");

export function accessLabel() {
  if (session.permissions?.ACLsEnabled === false) return "Open to anyone";
  if (!token.get() || !session.permissions) return "Sign in";
  return session.permissions.Name || "Signed in";
}

export function AccessView() {
  const { permissions } = session;
  if (session.phase === "denied") {
    const title = session.wasRefused
      ? "This token is unknown, expired or may read nothing"
      : "This cluster asks for a token";
    return html`
      <${Blank} title=${title}>
        <p>It needs node:read for the fleet, and read-job for what runs on it.</p>
        <${TokenForm} />
      <//>
    `;
  }
  if (!permissions.ACLsEnabled) {
    return html`
      <${Blank} title="Anyone who can reach the servers may read and change everything">
        <p>
          ACLs are off. To require tokens, set acl_enabled on every server and run
          “nodestate acl bootstrap”.
        </p>
      <//>
    `;
  }
  if (route.parts[0] === "all-tokens") return html`<${TokensView} />`;
  if (route.parts[0] === "policies") return html`<${PoliciesView} />`;
  const namespaces = Object.keys(permissions.Namespaces);
  const where = (right) =>
    join(namespaces.filter((name) => may.inNamespace(name, right))) || "no namespace";
  const rights = {
    Nodes:
      { read: "read", write: "read, close, drain and purge" }[permissions.Node] ??
      "no access",
    "Read jobs in": where("read-job"),
    "Read logs in": where("read-logs"),
    "Change jobs in": where("submit-job"),
    "Variables, on some path": join(permissions.Variables ?? []) || "no access",
  };
  if (!token.get()) {
    return html`
      <${Blank} title="What anyone may do without a token">
        <${Facts} facts=${rights} />
        <${TokenForm} />
      <//>
    `;
  }
  const signOut = html`<button class="button" onClick=${() => signIn("")}>Sign out</button>`;
  return html`
    <${AccessPage} tab="Your access" title="What this token may do" actions=${signOut}>
      <${Facts} facts=${rights} />
    <//>
  `;
}

function TokenForm() {
  function onSubmit(event) {
    event.preventDefault();
    signIn(event.target.elements.secret.value.trim());
    if (route.section === "settings") go(link("clients"));
  }
  // The pattern keeps out what cannot be sent in a header.
  return html`
    <form onSubmit=${onSubmit}>
      <label>
        Secret ID
        <input
          name="secret"
          type="password"
          autocomplete="off"
          pattern="[ -~]*"
          autofocus
        />
      </label>
      <p class="dim">It is kept in this tab, and forgotten when the tab is closed. “nodestate ui -authenticate” signs you in without typing it.</p>
      <p><button class="button main">Sign in</button></p>
    </form>
  `;
}
