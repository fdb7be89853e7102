// Signing in by the link of `ui -authenticate`, which has a one-time token as `?ott=`.
import { html, useEffect } from "../html.js";
import { token, write } from "../live/api.js";
import { redraw } from "../live/redraw.js";
import { session, signIn } from "../live/session.js";
import { go } from "../route.js";
import { showToast } from "./actions.js";
import { Blank, Command } from "./parts.js";

const VOID =
  "It was used already, is older than ten minutes, or a newer link has replaced it.";

/** `{secret}` while the user is asked, `{}` during the exchange, or `{problem}`. */
let invitation = null;

export const isInvited = () => invitation !== null;

function show(next) {
  invitation = next;
  redraw();
}

/** Call it before anything reads the address. */
export function takeInvitation() {
  const url = new URL(location.href);
  const secret = url.searchParams.get("ott");
  if (secret === null) return;
  url.searchParams.delete("ott");
  history.replaceState(null, "", url);
  // Anybody can send such a link, and would own what is written under its token.
  if (token.get()) show({ secret });
  else exchange(secret);
}

async function exchange(secret) {
  show({});
  try {
    const body = { OneTimeSecretID: secret };
    const { Token: own } = await write("/v1/acl/token/onetime/exchange", body);
    invitation = null;
    const { href } = location; // the link's address, which the end of a session drops
    signIn(own.SecretID);
    go(href, { replace: true });
    showToast({ text: `The link has signed you in as ${own.Name || own.AccessorID}.` });
  } catch (error) {
    show({ problem: error.status === 403 ? VOID : error.message });
  }
}

export function InvitationView() {
  const { secret, problem } = invitation;
  // The stored token has turned out to be dead, so there is nothing to keep.
  const isUnopposed = Boolean(secret) && session.phase === "denied";
  useEffect(() => void (isUnopposed && exchange(secret)), [isUnopposed]);
  const leave = (label) => html`
    <button class="button main" onClick=${() => show(null)}>${label}</button>
  `;
  if (problem) {
    return html`
      <${Blank} title="This link did not sign you in">
        <p>${problem}</p>
        <${Command} text="nodestate ui -authenticate" />
        <div class="buttons">${leave("Go on without it")}</div>
      <//>
    `;
  }
  if (!secret || !session.permissions) return html`<${Blank} title="Signing in…" />`;
  const name = session.permissions.Name;
  return html`
    <${Blank} title="This link would replace your token">
      <p>You are signed in${name && ` as ${name}`}. Switch only if you have made the link yourself: its maker may read what you write with its token.</p>
      <div class="buttons">
        ${leave("Keep my token")}
        <button class="button" onClick=${() => exchange(secret)}>Switch to the link's token</button>
      </div>
    <//>
  `;
}
