/** @file Dialog that creates or edits an object. It shows what a write replaces, and notices the writes of other clients. */
import { closeDialog, Dialog, openDialog } from "../components/dialog.js";
import { describeFailure, onSubmit, reportDone, useWrite, WriteError } from "../components/write.js";
import { html, useLayoutEffect, useRef, useState } from "../core/html.js";
import { confirmDiscard, useUnsavedWarning } from "../core/router.js";
import { compareTexts } from "../keys/diff.js";
import { Lines } from "../keys/lines.js";
import { fieldReport } from "./fields.js";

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
 * @property {Record<string, RegExp>} [causes] Errors and warnings, by the label of the field that causes them.
 * @property {string[]} [warnings] What the servers have said about `original`.
 * @property {(result: any) => void} [onSaved]
 * @property {(result: any, warnings: string[]) => Promise<void>} [onWarned] Show the warnings about a field of the saved object.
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
function FormDialog({ title, noun, original, draft: initial, Fields, toFields, prepare, describe, causes = {}, ...form }) {
  const [draft, setDraft] = useState(initial);
  const [review, setReview] = useState(undefined);
  const write = useWrite();
  const element = useRef(null);
  useUnsavedWarning(JSON.stringify(draft) !== JSON.stringify(initial));
  const isDangerous = review && (review.hasConflict || !original);
  const findField = (text) => Object.keys(causes).find((label) => causes[label].test(text));
  const blamed = write.error?.status && findField(write.error.message);
  useLayoutEffect(() => {
    const texts = blamed ? [describeFailure(write.error)] : (form.warnings ?? []);
    fieldReport.set({ label: blamed || findField(texts[0]), texts, state: blamed ? "critical" : "warning" });
    if (blamed) setReview(undefined);
    else if (write.error) element.current.lastElementChild.scrollIntoView({ block: "nearest" });
  }, [write.error]);
  // If the user may not expect the replacement, the safe button has the focus, so that a repeated key press replaces nothing.
  useLayoutEffect(() => {
    const field = blamed ? `[aria-label="${blamed}"]` : "input, select";
    element.current.querySelector(review ? `.buttons ${isDangerous ? ".back" : ".main"}` : field)?.focus();
  }, [review, blamed]);
  const toText = (object) => (object ? describe(object).join("\n") : "");

  function listChanges() {
    const old = original ? toFields(initial) : {};
    const isChanged = ([field, value]) => !original || JSON.stringify(value) !== JSON.stringify(old[field]);
    return Object.fromEntries(Object.entries(toFields(draft)).filter(isChanged));
  }
  async function advance(warnings) {
    const { stored, next, write: execute, remark } = await prepare(listChanges());
    if (!write.isOpen()) return;
    const [seen, before, after] = [review?.before ?? toText(original), toText(stored), toText(next)];
    // An earlier attempt, whose response was lost, may have made the change.
    const isInEffect = before === after && (review || !original);
    const isReviewed = review
      ? before === seen && after === review.after && remark === review.remark
      : !seen && !before && !remark;
    if (!isReviewed && !isInEffect) {
      setReview({ seen, before, after, remark, hasConflict: Boolean(review || original) && seen !== before });
      return;
    }
    const result = isInEffect ? stored : await execute();
    if (write.isOpen()) closeDialog();
    if (form.onWarned && warnings.length) await form.onWarned(result, warnings);
    else reportDone("Saved.", warnings);
    form.onSaved?.(result);
  }
  const goBack = () => write.isRunning || setReview(undefined);
  const verb = isDangerous && review.before ? "Replace" : original && !review ? "Review" : "Save";
  const content = review
    ? html`<${Review} noun=${noun} isNew=${!original} review=${review} />`
    : html`<${Fields} draft=${draft} onChange=${setDraft} isNew=${!original} />`;
  return html`
    <${Dialog} title=${title} kind="form" mayClose=${confirmDiscard}>
      <form ref=${element} onSubmit=${onSubmit(write, advance)}>
        ${form.warnings && !review && html`<p class="warning"><b>The ${noun} is saved, but the servers have warnings.</b></p>`}
        ${form.warnings && !findField(form.warnings[0]) && html`<p class="warning">${form.warnings.join(" ")}</p>`}
        <div class="fields" inert=${write.isRunning}>${content}</div>
        <${WriteError} error=${!blamed && write.error} />
        <div class="buttons ${verb === "Replace" ? "reversed" : ""}">
          <button type="button" class="button" onClick=${closeDialog}>Cancel</button>
          ${review && html`<button type="button" class="button back" onClick=${goBack}>Continue editing</button>`}
          <button class="button ${verb === "Replace" ? "danger" : "main"}" aria-disabled=${write.isRunning}>
            ${write.isRunning && verb !== "Review" ? "Saving…" : verb}
          </button>
        </div>
      </form>
    <//>`;
}

/** @param {Form} form */
export const openForm = (form) => openDialog(FormDialog, form);
