/** @file Editing and rollback of a value: text, review of the changed lines, and saving with compare-and-set. */
import { Actions, Button, rule } from "../components/actions.js";
import { notify } from "../components/dialog.js";
import { count } from "../core/format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../core/html.js";
import { confirmDiscard, unsavedPage, useUnsavedWarning } from "../core/router.js";
import { restoreLineEnds, toDraft } from "./diff.js";
import { KeyHeader, Lines } from "./lines.js";
import { isFolder, readEntries, writeEntry } from "./requests.js";
import { compareValues, describeValue, toBase64 } from "./values.js";

function Draft({ name, text, onName, onText, onReview, onCancel }) {
  const nameInput = useRef(null);
  const textInput = useRef(null);
  useLayoutEffect(() => (nameInput.current ?? textInput.current).focus(), []);
  const review = () => nameInput.current?.reportValidity() === false || onReview();
  function handleKey(event) {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    review();
  }
  const nameField = html`
    <label class="field">
      Name
      <input ref=${nameInput} required pattern="(?!/).*(?<!/)" title="A name must not start or end with a slash."
        spellcheck=${false} autocapitalize="off" value=${name} onInput=${(event) => onName(event.target.value)} />
    </label>`;
  return html`
    <${KeyHeader} name=${onName ? "New key" : name}>
      <${Button} label="Cancel" shortcut="Escape" run=${onCancel} />
      <${Button} label="Review" kind="main" run=${review} />
    <//>
    ${onName ? nameField : html`<p class="details">Nothing is saved before you have reviewed it (Ctrl+Enter).</p>`}
    <textarea ref=${textInput} aria-label="Value" spellcheck=${false} autocapitalize="off" value=${text}
      onInput=${(event) => onText(event.target.value)} onKeyDown=${handleKey} />`;
}

const Conflict = ({ stored, exists, lines }) => html`
  <p class="details critical" role="alert">
    Your version is not saved: another client has ${exists ? "written" : "deleted"} this key.
  </p>
  <div class="versions">
    <div><h2>Stored version</h2><${Lines} lines=${exists ? stored.lines : []} /></div>
    <div><h2>Your version, compared with it</h2><${Lines} lines=${lines} /></div>
  </div>`;

/** Changed lines between the stored value and `value`, in Base64. The children are further remarks. */
function Review({ name, stored, value, conflict, verb, backLabel, onBack, onSave, children }) {
  const next = useMemo(() => describeValue(value), [value]);
  const { lines, changes } = useMemo(() => compareValues(stored, next), [stored, next]);
  // After a conflict the safe button has the focus, so that a repeated key press overwrites nothing.
  useLayoutEffect(() => {
    /** @type {HTMLElement} */ (document.querySelector(conflict ? ".value .button" : ".value .main"))?.focus();
  }, [conflict]);
  const save = { label: conflict ? "Overwrite" : verb, kind: conflict ? "danger" : "main", run: onSave };
  const changedLines = html`
    <p class="details">
      ${count(changes, "line changes", "lines change")}. The value is saved only if the key has not changed since you opened it.
      ${stored.format === "JSON" && next.format !== "JSON" && html`<b class="warning">It is no longer valid JSON.</b>`}
    </p>
    ${lines.length > 0 && html`<${Lines} lines=${lines} />`}`;
  return html`
    <${KeyHeader} name=${name}>
      <${Button} label=${backLabel} shortcut="Escape" run=${onBack} />
      <${Actions} actions=${[save]} needs=${[rule("key", name)]} />
    <//>
    ${children}
    ${conflict ? html`<${Conflict} stored=${stored} exists=${conflict.ModifyIndex} lines=${lines} />` : changedLines}`;
}

/** Return the entry that a write replaces, its value, and the function that writes. After a conflict, that is the new entry. */
function useConditionalWrite(entry, name, onSaved) {
  const [original] = useState(entry);
  const [found, setFound] = useState(undefined);
  const conflict = found?.Key === name ? found : undefined;
  const base = conflict ?? original;
  const stored = useMemo(() => describeValue(base.Value), [base]);
  const saving = useRef(null);
  async function write(content) {
    if (await writeEntry({ ...base, Key: name, ...content })) onSaved();
    else setFound((await readEntries(name))[0] ?? { Key: name, Flags: base.Flags });
  }
  const save = (content) => (saving.current ??= write(content).finally(() => (saving.current = null)));
  return { base, stored, conflict, save };
}

/** Editor for `entry`. If its key is a directory, the user names a new key. `onClose` receives the name after saving. */
export function Editor({ entry, onClose }) {
  const [name, setName] = useState(entry.Key);
  const { stored, conflict, save } = useConditionalWrite(entry, name, () => {
    notify("Saved.");
    close(name);
  });
  const [draft, setDraft] = useState(() => toDraft(stored.text));
  const [isReviewing, setReviewing] = useState(false);
  const value = useMemo(
    () => isReviewing && toBase64(new TextEncoder().encode(restoreLineEnds(stored.text, draft))),
    [isReviewing, stored, draft],
  );
  useUnsavedWarning(stored.text === undefined || draft !== toDraft(stored.text));

  function close(savedName) {
    unsavedPage.set("");
    onClose(savedName);
  }
  if (isReviewing) {
    return html`
      <${Review} ...${{ name, stored, value, conflict }} verb="Save" backLabel="Continue editing"
        onBack=${() => setReviewing(false)} onSave=${() => save({ Value: value })} />`;
  }
  return html`
    <${Draft} name=${name} text=${draft} onName=${isFolder(entry.Key) && setName} onText=${setDraft}
      onReview=${() => setReviewing(true)} onCancel=${() => confirmDiscard() && close()} />`;
}

function describeRollback({ ModifyIndex: exists, Flags: present = "0", Session: session }, flags) {
  if (!exists) return `The key is created again, with flags ${flags} and without a lock.`;
  const lock = session ? html`<b class="warning">Session ${session} holds the lock, and keeps it.</b>` : "The key has no lock.";
  return html`${present === flags ? `The flags stay ${flags}.` : `The flags change from ${present} to ${flags}.`} ${lock}`;
}

/** Review that replaces `entry` by the exact `Value` and `Flags` of `version`, whose `title` names it. */
export function Rollback({ entry, version: { Value, Flags, title }, onClose }) {
  const { base, stored, conflict, save } = useConditionalWrite(entry, entry.Key, () => {
    notify("Restored.");
    onClose();
  });
  return html`
    <${Review} name=${entry.Key} ...${{ stored, conflict }} value=${Value} verb="Roll back" backLabel="Cancel"
      onBack=${onClose} onSave=${() => save({ Value, Flags })}>
      <p class="rollback">This restores ${title}. ${describeRollback(base, Flags)}</p>
    <//>`;
}
