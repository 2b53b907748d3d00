/** @file Editing and rollback of a value: text, review of the changed lines, and saving with compare-and-set. */
import { Button, rule } from "../components/actions.js";
import { reportDone, ReviewButtons, useWrite, WriteError } from "../components/write.js";
import { count } from "../core/format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../core/html.js";
import { confirmDiscard, unsavedPage, useUnsavedWarning } from "../core/router.js";
import { restoreLineEnds, toDraft } from "./diff.js";
import { KeyHeader, Lines } from "./lines.js";
import { hasSameContent, replaceEntry } from "./requests.js";
import { compareValues, describeValue, toBase64 } from "./values.js";

/** `theirs` has the lines of the version that another client has written. */
function Draft({ name, text, theirs, onName, onText, onReview, onCancel }) {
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
    <div class="versions draft">
      ${theirs && html`<div><h2>Stored version, by another client</h2><${Lines} lines=${theirs} /></div>`}
      <div>
        ${theirs && html`<h2>Your version</h2>`}
        <textarea ref=${textInput} aria-label="Value" spellcheck=${false} autocapitalize="off" value=${text}
          onInput=${(event) => onText(event.target.value)} onKeyDown=${handleKey} />
      </div>
    </div>`;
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
function Review({ target: { base, stored, conflict, write }, value, children, ...buttons }) {
  const next = useMemo(() => describeValue(value), [value]);
  const { lines, changes } = useMemo(() => compareValues(stored, next), [stored, next]);
  const changedLines = html`
    <p class="details">
      ${count(changes, "line changes", "lines change")}. The value is saved only if the key has not changed since you opened it.
      ${stored.format === "JSON" && next.format !== "JSON" && html`<b class="warning">It is no longer valid JSON.</b>`}
    </p>
    ${lines.length > 0 && html`<${Lines} lines=${lines} />`}`;
  const lock = html`
    <p class="rollback warning"><b>This key is locked.</b> Session ${base.Session} holds the lock, and keeps it.</p>`;
  return html`
    <${KeyHeader} name=${base.Key}>
      <${ReviewButtons} write=${write} conflict=${conflict} needs=${[rule("key", base.Key)]} ...${buttons} />
    <//>
    <${WriteError} error=${write.error} />
    ${children}${base.Session && lock}
    ${conflict ? html`<${Conflict} stored=${stored} exists=${conflict.ModifyIndex} lines=${lines} />` : changedLines}`;
}

/**
 * Return the entry that a write replaces (`base`), its value, and `save(content)`, which returns whether it has succeeded.
 * After a conflict, `base` is the entry of the other client.
 */
function useTarget(entry, name) {
  const [original] = useState(entry);
  const [found, setFound] = useState(undefined);
  const base = found?.Key === name ? found : { ...original, Key: name };
  const stored = useMemo(() => describeValue(base.Value), [base.Value]);
  async function save(content) {
    const other = await replaceEntry(base, content);
    // The new index is unknown. After a wrong one, `replaceEntry` compares the content.
    setFound(other ? { ...other, isConflict: true } : { ...base, ...content, ModifyIndex: 1, isConflict: false });
    return !other;
  }
  return { base, stored, conflict: base.isConflict && base, write: useWrite(), save };
}

/** Editor for `entry`. With `isNew`, its key is a directory, and the user names a key. `onClose` receives the saved name. */
export function Editor({ entry, isNew, onClose }) {
  const [name, setName] = useState(entry.Key);
  const target = useTarget(entry, name);
  const { base, stored, conflict, write } = target;
  const [draft, setDraft] = useState(() => toDraft(stored.text));
  const [isReviewing, setReviewing] = useState(false);
  const value = useMemo(
    () => isReviewing && toBase64(new TextEncoder().encode(restoreLineEnds(stored.text, draft))),
    [isReviewing, stored, draft],
  );
  const latest = useRef(undefined);
  latest.current = { name, draft };
  useUnsavedWarning(stored.text === undefined || draft !== toDraft(stored.text));

  function close(savedName) {
    unsavedPage.set("");
    onClose(savedName);
  }
  async function save(warnings) {
    const isSame = base.ModifyIndex && hasSameContent(base, { ...base, Value: value });
    if (!(await target.save({ Value: value }))) {
      if (!write.isOpen()) throw new Error(`${name} is not saved, because another client has changed it.`);
      return setReviewing(true);
    }
    const hasContinued = latest.current.draft !== draft || latest.current.name !== name;
    if (!hasContinued && write.isOpen()) close(name);
    const result = isSame ? "Nothing has changed, so nothing was written." : "Saved.";
    return reportDone(hasContinued ? `${result} Your later changes are not saved yet.` : result, warnings);
  }
  if (isReviewing) {
    return html`
      <${Review} target=${target} value=${value} verb="Save" backLabel="Continue editing" onBack=${() => setReviewing(false)}
        onSave=${save} />`;
  }
  return html`
    <${Draft} name=${name} text=${draft} theirs=${conflict?.ModifyIndex && stored.lines} onName=${isNew && setName}
      onText=${setDraft} onReview=${() => setReviewing(true)} onCancel=${() => confirmDiscard() && close()} />
    ${write.isRunning && html`<p role="status">Saving the version that you reviewed…</p>`}
    <${WriteError} error=${write.error} />`;
}

function describeRollback({ ModifyIndex: exists, Flags: present = "0", Session: session }, flags) {
  if (!exists) return `The key is created again, with flags ${flags} and without a lock.`;
  const change = present === flags ? `The flags stay ${flags}.` : `The flags change from ${present} to ${flags}.`;
  return session ? change : `${change} The key has no lock.`;
}

/** Review that replaces `entry` by the exact `Value` and `Flags` of `version`, whose `title` names it. */
export function Rollback({ entry, version: { Value, Flags, title }, onClose }) {
  const target = useTarget(entry, entry.Key);
  async function save(warnings) {
    if (!(await target.save({ Value, Flags }))) return;
    onClose();
    reportDone("Restored.", warnings);
  }
  return html`
    <${Review} target=${target} value=${Value} verb="Roll back" backLabel="Cancel" onBack=${onClose} onSave=${save}>
      <p class="rollback">This restores ${title}. ${describeRollback(target.base, Flags)}</p>
    <//>`;
}
