/** @file Editing of a value: text, review of the changed lines, and saving with compare-and-set. */
import { Actions, Button, rule } from "../components/actions.js";
import { notify } from "../components/dialog.js";
import { count } from "../core/format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../core/html.js";
import { confirmDiscard, unsavedPage } from "../core/router.js";
import { compareTexts, LINE_END, restoreLineEnds } from "./diff.js";
import { KeyHeader, Lines } from "./lines.js";
import { isFolder, readEntries, writeEntry } from "./requests.js";
import { describeValue, isJson, toBase64 } from "./values.js";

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

function Review({ name, stored, text, conflict, onBack, onSave }) {
  const { lines, changes } = useMemo(() => compareTexts(stored.text, text), [stored, text]);
  // After a conflict the safe button has the focus, so that a repeated key press overwrites nothing.
  useLayoutEffect(() => {
    /** @type {HTMLElement} */ (document.querySelector(conflict ? ".value .button" : ".value .main"))?.focus();
  }, [conflict]);
  const save = { label: conflict ? "Overwrite" : "Save", kind: conflict ? "danger" : "main", run: onSave };
  const changedLines = html`
    <p class="details">
      ${count(changes, "line changes", "lines change")}. The value is saved only if the key has not changed meanwhile.
      ${stored.format === "JSON" && !isJson(text) && html`<b class="warning">It is no longer valid JSON.</b>`}
    </p>
    <${Lines} lines=${lines} />`;
  return html`
    <${KeyHeader} name=${name}>
      <${Button} label="Continue editing" shortcut="Escape" run=${onBack} />
      <${Actions} actions=${[save]} needs=${[rule("key", name)]} />
    <//>
    ${conflict ? html`<${Conflict} stored=${stored} exists=${conflict.ModifyIndex} lines=${lines} />` : changedLines}`;
}

export function useUnsavedWarning(hasChanges) {
  useLayoutEffect(() => {
    unsavedPage.set(hasChanges ? location.href : "");
    return () => unsavedPage.set("");
  }, [hasChanges]);
}

/** Editor for `entry`. If its key is a folder, the user names a new key. `onClose` receives the name after saving. */
export function Editor({ entry, onClose }) {
  const [original] = useState(entry);
  const [name, setName] = useState(entry.Key);
  const [found, setFound] = useState(undefined);
  const conflict = found?.Key === name ? found : undefined;
  const base = conflict ?? original;
  const stored = useMemo(() => describeValue(base.Value), [base]);
  const [draft, setDraft] = useState(stored.text);
  const [isReviewing, setReviewing] = useState(false);
  const saving = useRef(null);
  // A text area converts all line ends to LF.
  const text = useMemo(() => (isReviewing ? restoreLineEnds(stored.text, draft) : draft), [isReviewing, stored, draft]);
  useUnsavedWarning(draft.replace(LINE_END, "\n") !== stored.text?.replace(LINE_END, "\n"));

  function close(savedName) {
    unsavedPage.set("");
    onClose(savedName);
  }
  async function save() {
    if (await writeEntry({ ...base, Key: name, Value: toBase64(new TextEncoder().encode(text)) })) {
      notify("Saved.");
      close(name);
    } else {
      setFound((await readEntries(name))[0] ?? { Key: name, Flags: base.Flags });
    }
  }
  const saveOnce = () => (saving.current ??= save().finally(() => (saving.current = null)));
  if (isReviewing) {
    return html`<${Review} ...${{ name, stored, text, conflict }} onBack=${() => setReviewing(false)} onSave=${saveOnce} />`;
  }
  return html`
    <${Draft} name=${name} text=${draft} onName=${isFolder(original.Key) && setName} onText=${setDraft}
      onReview=${() => setReviewing(true)} onCancel=${() => confirmDiscard() && close()} />`;
}
