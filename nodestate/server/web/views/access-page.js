// The frame of the tabs about access, and the links to them.
import { html } from "../html.js";
import { may } from "../live/session.js";
import { address } from "../route.js";
import { Heading, Tabs } from "./parts.js";

// As in Nomad's UI, /ui/settings/tokens is about the user's own token.
export const tokenLink = (id) => address(["settings", "all-tokens", id]);
export const policyLink = (name) => address(["settings", "policies", name]);

export function AccessPage({ tab, title, actions, children }) {
  const tabs = [
    ["Your access", address(["settings", "tokens"])],
    may.doAnything() && ["Tokens", tokenLink()],
    ["Policies", policyLink()],
  ];
  return html`
    <div class="stage alone record">
      <${Tabs} tabs=${tabs.filter(Boolean)} current=${tab} />
      <div class="title"><${Heading} trail=${[]} title=${title} />${actions}</div>
      ${children}
    </div>
  `;
}
