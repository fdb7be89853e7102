// Everything that changes the cluster goes through a form that first says what it does.
import { join, when } from "../format.js";
import { html, useLayoutEffect, useRef, useState } from "../html.js";
import { writer } from "../live/outcomes.js";
import { redraw } from "../live/redraw.js";
import { Checkbox } from "./parts.js";

export const REASON_CHARACTERS_MAX = 512;
export const REST_CANCELLED = "The rest was cancelled.";
const WRITE_TRIES_MAX = 5;
const TOAST_MS = 6000;
const CHANGED_MEANWHILE = "The node had just changed, so nothing was done to it.";
const UNDER_WAY =
  "Nothing more is sent, but a request is under way, and may still be carried out.";
const ASKING = "No answer came. Whether it was done is told here once the servers can say.";

let toast = null;
let toastTimer = 0;

/** Show `{text, undo}` for a while, one that `stays` until it is dismissed, or with null nothing. */
export function showToast(next) {
  toast = next;
  clearTimeout(toastTimer);
  if (next && !next.stays) toastTimer = setTimeout(showToast, TOAST_MS, null);
  redraw();
}

addEventListener("signout", () => showToast(null));

const explain = (error) =>
  error.status === 403
    ? `Not allowed, and nothing was changed: ${error.message}`
    : error.message.replace(/\d{4}-[\d-]+T[\d:]+Z/g, (time) => when(Date.parse(time) || 0));

export function Toast() {
  async function undo() {
    const { undo: run } = toast;
    const tell = (text) => showToast({ text: `Undo: ${text}`, stays: true });
    let wasUnknown = false;
    function onUnknown() {
      wasUnknown = true;
      tell(ASKING);
    }
    showToast(null);
    try {
      await run(writer(onUnknown));
      if (wasUnknown) tell("It is done.");
    } catch (error) {
      tell(explain(error));
    }
  }
  const buttons = [
    toast?.undo && html`<button aria-keyshortcuts="u" onClick=${undo}>Undo</button>`,
    toast?.stays && html`<button onClick=${() => showToast(null)}>Dismiss</button>`,
  ];
  return html`
    <div role="status">
      ${toast && html`<p class="toast">${toast.text}${buttons}</p>`}
    </div>
  `;
}

/** Whether the node's `record` differs from that at index `cas` only by reported conditions. */
function hasOnlyReported(record, cas, status) {
  const events = record.Events ?? [];
  const later = events.filter((one) => one.CreateIndex > cas);
  // A node keeps only ten events: if all are later, others may be missing.
  const areAllKnown = later.length < events.length;
  const areConditions = later.every((one) => one.Subsystem === "Condition");
  return record.Status === status && areAllKnown && areConditions;
}

/**
 * Returns `change(write, node, action, body, options)`, which writes only if the node is as it
 * was when the form was last drawn, or as the form itself has left it. So a change either has
 * reached the form's `consent`, or makes the servers refuse the write. Conditions do not count:
 * each renewal of one moves the node's index.
 */
export function useNodeChange(nodes) {
  const drawn = new Map(nodes.map(({ id, index, status }) => [id, { index, status }]));
  const written = useRef(new Map()).current;
  return async function change(write, { id }, action, body, options) {
    const { index, status } = drawn.get(id);
    const path = `/v1/node/${id}/${action}`;
    let cas = Math.max(index, written.get(id) ?? 0);
    for (let tries = 0; tries < WRITE_TRIES_MAX; tries++) {
      try {
        const answer = await write(path, body, { query: { cas }, ...options });
        if (answer?.NodeModifyIndex) written.set(id, answer.NodeModifyIndex);
        return;
      } catch (error) {
        const isChanged = error.status === 409 && error.message.startsWith("{");
        if (!isChanged) throw error;
        const record = JSON.parse(error.message);
        if (!hasOnlyReported(record, cas, status)) break;
        cas = record.ModifyIndex;
      }
    }
    throw new Error(CHANGED_MEANWHILE);
  };
}

/**
 * A button for each action `{label, name, key, Form}`, or the form of the one that was chosen.
 * A form is given the other properties, and `onClose`. Actions that are false are left out.
 * The children are buttons that need no form.
 */
export function Actions({ actions, children, ...props }) {
  const [chosen, setChosen] = useState(null);
  const frame = useRef();
  function close() {
    setChosen(null);
    frame.current?.focus();
  }
  const button = (action) => html`
    <button
      class="button"
      aria-label=${action.name}
      aria-keyshortcuts=${action.key}
      onClick=${() => setChosen(action)}
    >
      ${action.label}…${action.key && html`<kbd aria-hidden="true">${action.key}</kbd>`}
    </button>
  `;
  return html`
    <div class="actions" tabindex="-1" ref=${frame}>
      ${
        chosen
          ? html`<${chosen.Form} ...${props} onClose=${close} />`
          : [children, actions.filter(Boolean).map(button)]
      }
    </div>
  `;
}

/**
 * `run(reason, write)` makes the change, and `done` is said afterwards. A reason is asked for
 * if there is a `reasonHint`. The focus starts in the first field, else on Cancel.
 *
 * `consent` is a text that sums up what the form says will happen. When it changes, the form
 * cannot be submitted until the user ticks a box, which no double click does. It is null while
 * the servers are asked, and the form waits. What the user changes needs no tick: that is a change
 * of `choices`, a text of the form's fields, or in a form without it, an answer after a null.
 *
 * An `obstacle` says why the action is not possible now, and the form cannot be submitted.
 *
 * After Cancel, the `write` that `run` was given sends nothing more, so `run` must use no other.
 * If `run` makes several writes, `changed()` says what they have changed so far, or is empty.
 * Every message but `done` begins with that.
 */
export function ActionForm(props) {
  const { submit, consent, choices, reasonHint, run, done, changed, undo, onClose } = props;
  const form = useRef();
  /** What Cancel aborts while `run` runs. */
  const running = useRef(null);
  const [isBusy, setBusy] = useState(false);
  const [problem, setProblem] = useState("");
  // While it is busy, the form's own writes change the state.
  const obstacle = !isBusy && props.obstacle;
  const agreed = useRef({}).current;
  const isUsersOwn = choices === undefined ? consent === null : choices !== agreed.choices;
  if (isUsersOwn) agreed.consent = null;
  agreed.choices = choices;
  // A node that was opened and closed again looks the same, but is closed for another reason.
  agreed.consent = obstacle || (agreed.consent ?? consent);
  const [ticked, setTicked] = useState(null);
  const hasChanged = !isBusy && !obstacle && consent !== null && consent !== agreed.consent;
  const lacksConsent = consent === null || (hasChanged && ticked !== consent);
  const isBlocked = isBusy || Boolean(obstacle) || lacksConsent;
  useLayoutEffect(() => {
    const field =
      form.current.querySelector("[data-first]") ??
      form.current.querySelector("input:not([type=checkbox]), textarea");
    (field ?? form.current.elements.cancel).focus({ preventScroll: true });
  }, []);

  async function onSubmit(event) {
    event.preventDefault();
    if (isBlocked) return;
    agreed.consent = consent;
    setTicked(null);
    setBusy(true);
    setProblem("");
    const reason = form.current.elements.reason?.value.trim();
    running.current = new AbortController();
    const { signal: cancelled } = running.current;
    let wasUnknown = false;
    function report(text) {
      setProblem(join([changed?.(), text], " "));
      if (cancelled.aborted || !form.current) tell(changed?.(), text);
    }
    function onUnknown() {
      wasUnknown = true;
      report(ASKING);
    }
    try {
      await run(reason, writer(onUnknown, cancelled));
      // After Cancel, `onClose` would close the next form that was opened.
      if (form.current || !cancelled.aborted) onClose();
      if (cancelled.aborted) tell(changed?.() || done, "It was too late to cancel.", undo);
      else if (done) showToast({ text: done, undo, stays: wasUnknown });
    } catch (error) {
      report(explain(error));
      setBusy(false);
    }
    running.current = null;
  }

  /** For when the form is gone: first the `changes`, or without any, which form it was. */
  function tell(changes, text, undo) {
    showToast({ text: `${changes || `${submit}:`} ${text}`, undo, stays: true });
  }

  function cancel() {
    if (running.current) {
      running.current.abort();
      tell(changed?.(), UNDER_WAY);
    } else if (changed?.()) {
      tell(changed(), REST_CANCELLED);
    }
    onClose();
  }

  const reasonField = html`
    <label>
      Reason
      <input
        name="reason"
        autocomplete="off"
        placeholder="e.g. ${reasonHint}"
        maxlength=${REASON_CHARACTERS_MAX}
      />
    </label>
  `;
  const renewal = html`
    <p class="is-closed" role="alert">What will happen has changed. Read the form again.</p>
    <${Checkbox}
      label="I agree to what it says now"
      checked=${ticked === consent}
      onChange=${(isTicked) => setTicked(isTicked ? consent : null)}
    />
  `;
  return html`
    <form ref=${form} autocomplete="off" onSubmit=${onSubmit}>
      ${props.children} ${reasonHint && reasonField}
      ${problem && html`<p class="is-down" role="alert">${problem}</p>`}
      ${obstacle && html`<p class="is-closed" aria-live="polite">${obstacle}</p>`}
      ${hasChanged && renewal}
      <div class="buttons">
        <button class="button main" aria-disabled=${isBlocked}>
          <span class="cut">${submit}</span>
        </button>
        <button
          class="button"
          type="button"
          name="cancel"
          aria-keyshortcuts="Escape"
          onClick=${cancel}
        >
          Cancel
        </button>
      </div>
    </form>
  `;
}
