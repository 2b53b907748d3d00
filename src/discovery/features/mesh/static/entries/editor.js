/** @file Editing of a config entry: text, validation by the servers, review, and saving with compare-and-set. */
import { Button } from "../../../ui/static/components/actions.js";
import { Code } from "../../../ui/static/components/dialog.js";
import { Shape } from "../../../ui/static/components/page.js";
import { describeFailure, reportDone, ReviewButtons, useWrite } from "../../../ui/static/components/write.js";
import { count, unique } from "../../../ui/static/core/format.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../../ui/static/core/html.js";
import { confirmDiscard, unsavedPage, useUnsavedWarning } from "../../../ui/static/core/router.js";
import { NumberedText } from "../../../ui/static/forms/fields.js";
import { compareTexts } from "../../../ui/static/keys/diff.js";
import { Lines } from "../../../ui/static/keys/lines.js";
import { writeRule } from "./kinds.js";
import { checkWrite, isApplied, writeCommand, writeEntry } from "./requests.js";

const toLine = (text, position) => ({ label: position + 1, text });

const Refusal = ({ error }) => html`
  <div class="notice" role="alert">
    <${Shape} state="critical" />
    <p><b>${error.status === 400 ? "The entry is not valid." : "The request failed."}</b><br />${describeFailure(error)}</p>
  </div>`;

/** `theirs` is the text that another client has written. */
function Draft({ text, theirs, error, isBusy, onText, onReview, onCancel }) {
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
        <${Button} label="Review" kind="main" isBusy=${isBusy} run=${onReview} />
      </div>
    </header>
    <div class="versions draft">
      ${theirs && html`<div><h2>Stored version, by another client</h2><${Lines} lines=${theirs.split("\n").map(toLine)} /></div>`}
      <div>
        ${theirs && html`<h2>Your version</h2>`}
        <${NumberedText} inputRef=${input} aria-label="Entry as JSON" spellcheck=${false} autocapitalize="off" value=${text}
          remarks=${[error?.message]} onInput=${(event) => onText(event.target.value)} onKeyDown=${handleKey} />
      </div>
    </div>`;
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

function Review({ change, original, write, onBack, onSave }) {
  const { Kind, Name, stored, text, warnings } = change;
  const { lines, changes } = useMemo(() => compareTexts(stored.text, text), [change]);
  const conflict = findConflict(change, original);
  const losesIds = Kind === "service-intentions" && stored.text.includes('"LegacyID":');
  const effect = stored.index
    ? `${count(changes, "line changes", "lines change")}.`
    : `This creates the ${Kind} ${Name}${original ? `, and keeps the ${original.Kind} ${original.Name}` : ""}.`;
  return html`
    <header>
      ${conflict ? html`<p class="critical" role="alert">${conflict}</p>` : html`<p>The entry is valid. ${effect}</p>`}
      <${ReviewButtons} write=${write} conflict=${conflict && change} verb="Save" needs=${[writeRule(change)]} onSave=${onSave}
        backLabel="Continue editing" onBack=${!write.isRunning && onBack} />
    </header>
    ${warnings.map((warning) => html`<p class="warning" role="alert">${warning}</p>`)}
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
  const [change, setChange] = useState(undefined);
  const write = useWrite();
  useUnsavedWarning(draft !== initial);

  function close(saved) {
    unsavedPage.set("");
    onClose(saved);
  }
  const review = async (warnings) => ({ ...(await checkWrite(draft)), text: draft, warnings: unique(warnings), isShown: true });
  async function save(warnings) {
    if (!(await writeEntry(change, draft))) {
      const current = await review(warnings);
      const [wanted, old, stored] = [draft, change.stored.text, current.stored.text].map((text) => JSON.parse(text || "{}"));
      // An earlier attempt, whose response was lost, may have written it.
      if (!isApplied(wanted, old, stored)) {
        if (!write.isOpen()) throw new Error(`${change.Name} is not saved, because another client has changed it.`);
        return setChange(current);
      }
    }
    if (write.isOpen()) close(change);
    return reportDone(
      "Saved.",
      warnings.filter((warning) => !change.warnings.includes(warning)),
    );
  }
  const theirs = change && findConflict(change, original) && change.stored.text;
  const content =
    change?.isShown && change.text === draft
      ? html`
        <${Review} change=${change} original=${original} write=${write} onSave=${save}
          onBack=${() => setChange({ ...change, isShown: false })} />`
      : html`
        <${Draft} text=${draft} theirs=${theirs} error=${write.error} isBusy=${write.isRunning} onText=${setDraft}
          onReview=${() => void write.start(async (warnings) => setChange(await review(warnings)))}
          onCancel=${() => confirmDiscard() && close()} />`;
  return html`${write.error && html`<${Refusal} error=${write.error} />`}${content}`;
}
