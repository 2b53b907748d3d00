/** @file Dialog that creates or edits an object. It shows what a write replaces, and notices the writes of other clients. */
import { closeDialog, Dialog, notify, openDialog } from "../components/dialog.js";
import { runAction } from "../core/action.js";
import { html, useLayoutEffect, useRef, useState } from "../core/html.js";
import { confirmDiscard, useUnsavedWarning } from "../core/router.js";
import { compareTexts } from "../keys/diff.js";
import { Lines } from "../keys/lines.js";

/**
 * @typedef {object} Change
 * @property {any} stored Object that the write replaces, if there is one.
 * @property {any} next
 * @property {() => Promise<any>} write
 * @property {string} [remark] Effect on other objects, which the user must review.
 *
 * @typedef {object} Form
 * @property {string} title
 * @property {string} noun
 * @property {any} [original] Object to edit.
 * @property {any} draft Initial values of the fields.
 * @property {(props: {draft: any, onChange: (draft: any) => void, isNew: boolean}) => any} Fields
 * @property {(draft: any) => object} toFields Return the fields of the API for a draft.
 * @property {(fields: any) => Promise<Change>} prepare Read the stored object, and apply the fields to it. For an edit,
 *   these are only the fields that the user has changed.
 * @property {(object: any) => string[]} describe Return the lines that the review compares.
 * @property {(result: any) => void} [onSaved]
 */

const Difference = ({ before, after }) => html`<${Lines} lines=${compareTexts(before, after).lines} />`;

/** `before` is the text of the stored object, and `seen` that of the version which the user has seen last. */
function Review({ noun, isNew, review: { seen, before, after, remark, hasConflict } }) {
  const conflict = html`
    <p class="critical" role="alert">Nothing is saved yet: another client has ${before ? "changed" : "deleted"} this ${noun}.</p>
    <${Difference} before=${seen} after=${before} />`;
  const introduction = isNew && before ? `This ${noun} already exists. Saving replaces it:` : "Saving makes these changes:";
  return html`
    ${hasConflict && conflict}
    <p>${before === after ? "Saving changes nothing." : introduction}</p>
    ${before !== after && html`<${Difference} before=${before} after=${after} />`}
    ${remark && html`<p class="warning">${remark}</p>`}`;
}

/** @param {Form} form */
function FormDialog({ title, noun, original, draft: initial, Fields, toFields, prepare, describe, onSaved }) {
  const [draft, setDraft] = useState(initial);
  const [review, setReview] = useState(undefined);
  const [error, setError] = useState(undefined);
  const [isRunning, setRunning] = useState(false);
  const element = useRef(null);
  const isOpen = useRef(true);
  useLayoutEffect(() => () => (isOpen.current = false), []);
  useUnsavedWarning(JSON.stringify(draft) !== JSON.stringify(initial));
  const isDangerous = review && (review.hasConflict || !original);
  // If the user may not expect the replacement, the safe button has the focus, so that a repeated key press replaces nothing.
  useLayoutEffect(() => {
    element.current.querySelector(review ? `.buttons ${isDangerous ? ".back" : ".main"}` : "input, select").focus();
  }, [review]);
  useLayoutEffect(() => void (error && element.current.lastElementChild.scrollIntoView({ block: "nearest" })), [error]);
  const toText = (object) => (object ? describe(object).join("\n") : "");

  function listChanges() {
    const old = original ? toFields(initial) : {};
    const isChanged = ([field, value]) => !original || JSON.stringify(value) !== JSON.stringify(old[field]);
    return Object.fromEntries(Object.entries(toFields(draft)).filter(isChanged));
  }
  async function advance() {
    const { stored, next, write, remark } = await prepare(listChanges());
    if (!isOpen.current) return;
    const [seen, before, after] = [review?.before ?? toText(original), toText(stored), toText(next)];
    const isReviewed = review
      ? before === seen && after === review.after && remark === review.remark
      : !seen && !before && !remark;
    if (!isReviewed) {
      setReview({ seen, before, after, remark, hasConflict: Boolean(review || original) && seen !== before });
      return;
    }
    const result = await write();
    if (isOpen.current) closeDialog();
    notify("Saved.");
    onSaved?.(result);
  }
  async function submit(event) {
    event.preventDefault();
    if (isRunning) return;
    setError(undefined);
    setRunning(true);
    await runAction(advance).catch((failure) => (isOpen.current ? setError(failure) : notify(failure.message)));
    setRunning(false);
  }
  function goBack() {
    setError(undefined);
    setReview(undefined);
  }
  const verb = isDangerous && review.before ? "Replace" : original && !review ? "Review" : "Save";
  const content = review
    ? html`<${Review} noun=${noun} isNew=${!original} review=${review} />`
    : html`<${Fields} draft=${draft} onChange=${setDraft} isNew=${!original} />`;
  return html`
    <${Dialog} title=${title} kind="form" mayClose=${confirmDiscard}>
      <form ref=${element} onSubmit=${submit}>
        ${content}
        <div class="critical" role="alert">
          ${error && html`<p>${error.message}${error.request && ` (${error.request})`}</p>`}
        </div>
        <div class="buttons">
          <button type="button" class="button" onClick=${closeDialog}>Cancel</button>
          ${review && html`<button type="button" class="button back" onClick=${goBack}>Continue editing</button>`}
          <button class="button ${verb === "Replace" ? "danger" : "main"}" aria-disabled=${isRunning}>${verb}</button>
        </div>
      </form>
    <//>`;
}

/** @param {Form} form */
export const openForm = (form) => openDialog(FormDialog, form);
