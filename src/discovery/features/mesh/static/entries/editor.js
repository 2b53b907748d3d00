/** @file Editing of a config entry: text, validation by the servers, review, and saving with compare-and-set. */
import { Actions, Button } from "../../../ui/static/components/actions.js";
import { Code, notify } from "../../../ui/static/components/dialog.js";
import { Shape } from "../../../ui/static/components/page.js";
import { count } from "../../../ui/static/core/format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../../ui/static/core/html.js";
import { confirmDiscard, unsavedPage, useUnsavedWarning } from "../../../ui/static/core/router.js";
import { compareTexts } from "../../../ui/static/keys/diff.js";
import { Lines } from "../../../ui/static/keys/lines.js";
import { writeRule } from "./kinds.js";
import { checkWrite, writeCommand, writeEntry } from "./requests.js";

const Refusal = ({ error }) => html`
  <div class="notice" role="alert">
    <${Shape} state="critical" />
    <p><b>${error.status === 400 ? "The entry is not valid." : "The request failed."}</b><br />${error.message}</p>
  </div>`;

function Draft({ text, onText, onReview, onCancel }) {
  const input = useRef(null);
  useLayoutEffect(() => input.current.focus(), []);
  function handleKey(event) {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    onReview();
  }
  return html`
    <header>
      <p class="quiet">The servers check the entry, and you review it, before it is saved (Ctrl+Enter).</p>
      <div class="actions">
        <${Button} label="Cancel" shortcut="Escape" run=${onCancel} />
        <${Button} label="Review" kind="main" run=${onReview} />
      </div>
    </header>
    <textarea ref=${input} aria-label="Entry as JSON" spellcheck=${false} autocapitalize="off" value=${text}
      onInput=${(event) => onText(event.target.value)} onKeyDown=${handleKey} />`;
}

/** Return a warning if the stored entry is not the one from which the user has started. */
function findConflict({ Kind, Name, stored }, original) {
  const isSameEntry = original?.Kind === Kind && original.Name === Name;
  if (stored.text === (isSameEntry ? original.text : "")) return "";
  if (!isSameEntry) return `The ${Kind} ${Name} exists already. Your version is compared with it, and would replace it.`;
  return stored.index
    ? "Your version is not saved: another client has changed this entry. It is compared with the new version."
    : "Your version is not saved: another client has deleted this entry.";
}

function Review({ change, original, onBack, onSave }) {
  const { Kind, Name, stored, text } = change;
  const { lines, changes } = useMemo(() => compareTexts(stored.text, text), [change]);
  const conflict = findConflict(change, original);
  const losesIds = Kind === "service-intentions" && stored.text.includes('"LegacyID":');
  const header = useRef(null);
  // After a conflict the safe button has the focus, so that a repeated key press overwrites nothing.
  useLayoutEffect(() => header.current.querySelector(conflict ? ".button" : ".main")?.focus(), [change]);
  const save = { label: conflict ? "Overwrite" : "Save", kind: conflict ? "danger" : "main", run: onSave };
  const effect = stored.index
    ? `${count(changes, "line changes", "lines change")}.`
    : `This creates the ${Kind} ${Name}${original ? `, and keeps the ${original.Kind} ${original.Name}` : ""}.`;
  return html`
    <header ref=${header}>
      ${conflict ? html`<p class="critical" role="alert">${conflict}</p>` : html`<p>The entry is valid. ${effect}</p>`}
      <div class="actions">
        <${Button} label="Continue editing" shortcut="Escape" run=${onBack} />
        <${Actions} actions=${[save]} needs=${[writeRule(change)]} />
      </div>
    </header>
    ${losesIds && html`<p class="warning">The intentions for ${Name} lose their IDs.</p>`}
    ${changes > 0 && html`<${Lines} lines=${lines} />`}
    <p class="quiet">The same from a terminal:</p>
    <${Code} text=${writeCommand(change, text)} />`;
}

/** Editor for `entry`, or for a new one that starts as `example`. `onClose` receives kind and name after saving. */
export function EntryEditor({ entry, example, onClose }) {
  const [original] = useState(entry);
  const initial = original?.text ?? example;
  const [draft, setDraft] = useState(initial);
  const [{ change, error }, setOutcome] = useState({});
  const running = useRef(null);
  useUnsavedWarning(draft !== initial);

  function close(saved) {
    unsavedPage.set("");
    onClose(saved);
  }
  async function review() {
    setOutcome({ change: { ...(await checkWrite(draft)), text: draft } });
  }
  async function save() {
    if (!(await writeEntry(change, change.text))) return review();
    notify("Saved.");
    return close(change);
  }
  function start(step) {
    running.current ??= step()
      .catch((failure) => setOutcome({ error: failure }))
      .finally(() => (running.current = null));
  }
  return html`
    ${error && html`<${Refusal} error=${error} />`}
    ${
      change?.text === draft
        ? html`<${Review} change=${change} original=${original} onBack=${() => setOutcome({})} onSave=${() => start(save)} />`
        : html`<${Draft} text=${draft} onText=${setDraft} onReview=${() => start(review)}
            onCancel=${() => confirmDiscard() && close()} />`
    }`;
}
