// A text area for code: it has line numbers, and marks the line of a fault.
import { html, useLayoutEffect, useMemo, useRef } from "../html.js";
import { asInTextArea, withEdit } from "../line-ends.js";

/** A new line begins with the indent of the one before. */
function keepIndent(event) {
  const { key, target, isComposing, ctrlKey, metaKey } = event;
  if (key !== "Enter" || isComposing || ctrlKey || metaKey) return;
  const before = target.value.slice(0, target.selectionStart);
  const [indent] = /^[ \t]*/.exec(before.slice(before.lastIndexOf("\n") + 1));
  // Unlike setting the value, this command can be undone.
  if (indent && document.execCommand("insertText", false, `\n${indent}`)) {
    event.preventDefault();
  }
}

/** `fault` is `{line, message}`; a new one takes the focus to its line. */
export function CodeField({ label, value, placeholder, fault, onInput }) {
  const [area, backdrop] = [useRef(), useRef()];
  const shown = useMemo(() => asInTextArea(value), [value]);
  const count = useMemo(() => shown.split("\n").length, [shown]);
  const numbers = useMemo(
    () => Array.from({ length: count }, (_, position) => position + 1).join("\n"),
    [count],
  );
  const follow = () => (backdrop.current.scrollTop = area.current.scrollTop);
  useLayoutEffect(() => {
    if (!fault) return;
    const field = area.current;
    const before = shown.split("\n", fault.line - 1);
    const start = before.join("").length + before.length;
    field.setSelectionRange(start, start);
    field.focus();
    const lineHeight = parseFloat(getComputedStyle(field).lineHeight);
    field.scrollTo(0, fault.line * lineHeight - field.clientHeight / 2);
  }, [fault]);
  const faultId = `fault-of-${label.replaceAll(" ", "-")}`;
  return html`
    <div class="code">
      <div class="backdrop" aria-hidden="true" ref=${backdrop}>
        ${fault && html`<i class="marked" style=${{ top: `${fault.line - 1}lh` }} />`}
        <pre>${numbers}</pre>
      </div>
      <textarea
        ref=${area}
        aria-label=${label}
        aria-invalid=${Boolean(fault)}
        aria-describedby=${fault && faultId}
        placeholder=${placeholder}
        wrap="off"
        spellcheck=${false}
        autocapitalize="off"
        autocomplete="off"
        value=${shown}
        onInput=${(event) => onInput(withEdit(value, event.target.value))}
        onKeyDown=${keepIndent}
        onScroll=${follow}
      />
    </div>
    ${
      fault &&
      html`<p class="fault" role="alert" id=${faultId}>Line ${fault.line}: ${fault.message}</p>`
    }
  `;
}
