// Everything that changes the cluster goes through a form that first says what it does.
import { html, useLayoutEffect, useRef, useState } from "../html.js";
import { redraw } from "../live/redraw.js";

const REASON_CHARACTERS_MAX = 512;
const TOAST_MS = 6000;

let toast = null;
let toastTimer = 0;

/** Show `{text, undo}` for a while, or with null nothing. */
function showToast(next) {
  toast = next;
  clearTimeout(toastTimer);
  if (next) toastTimer = setTimeout(showToast, TOAST_MS, null);
  redraw();
}

const explain = (error) =>
  error.status === 403
    ? `Not allowed, and nothing was changed: ${error.message}`
    : error.message;

export function Toast() {
  function undo() {
    toast.undo().catch((error) => showToast({ text: explain(error) }));
    showToast(null);
  }
  const button =
    toast?.undo && html`<button aria-keyshortcuts="u" onClick=${undo}>Undo</button>`;
  return html`
    <div role="status">
      ${toast && html`<p class="toast">${toast.text}${button}</p>`}
    </div>
  `;
}

/**
 * A button for each action `{label, key, Form}`, or the form of the one that was chosen.
 * A form is given the other properties, and `onClose`. Actions that are false are left out.
 */
export function Actions({ actions, ...props }) {
  const [chosen, setChosen] = useState(null);
  const frame = useRef();
  function close() {
    setChosen(null);
    frame.current?.focus();
  }
  const button = (action) => html`
    <button
      class="button"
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
          : actions.filter(Boolean).map(button)
      }
    </div>
  `;
}

/**
 * `run(reason)` makes the change, and `done` is said afterwards. A reason is asked for
 * if there is a `reasonHint`. The focus starts in the first field, else on Cancel.
 */
export function ActionForm({ submit, reasonHint, run, done, undo, onClose, children }) {
  const form = useRef();
  const [isBusy, setBusy] = useState(false);
  const [problem, setProblem] = useState("");
  useLayoutEffect(() => {
    const { reason, cancel } = form.current.elements;
    const field =
      form.current.querySelector("[data-first]") ??
      form.current.querySelector("input:not([type=checkbox]), textarea");
    (reason ?? field ?? cancel).focus({ preventScroll: true });
  }, []);

  async function onSubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    setBusy(true);
    setProblem("");
    try {
      await run(form.current.elements.reason?.value.trim());
      onClose();
      if (done) showToast({ text: done, undo });
    } catch (error) {
      setProblem(explain(error));
      setBusy(false);
      if (!form.current) showToast({ text: explain(error) });
    }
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
  return html`
    <form ref=${form} autocomplete="off" onSubmit=${onSubmit}>
      ${children} ${reasonHint && reasonField}
      ${problem && html`<p class="is-down" role="alert">${problem}</p>`}
      <div class="buttons">
        <button class="button main" aria-disabled=${isBusy}>
          <span class="cut">${submit}</span>
        </button>
        <button
          class="button"
          type="button"
          name="cancel"
          aria-keyshortcuts="Escape"
          onClick=${onClose}
        >
          Cancel
        </button>
      </div>
    </form>
  `;
}
