/** @file Dialog that describes an action, and executes it after a confirmation. */
import { closeDialog, Code, Dialog, notify, openDialog } from "../components/dialog.js";
import { describeFailure, isUncertain, onSubmit, reportDone, useWrite, WriteError } from "../components/write.js";
import { getLeaveSignal } from "../core/action.js";
import { CURL_PUT } from "../core/api.js";
import { number, unique } from "../core/format.js";
import { agent, html, useMemo, useState } from "../core/html.js";
import { route } from "../core/router.js";

/**
 * @typedef {{name: string, label: string, value?: string, options?: string[], isLong?: boolean, required?: boolean}} Field
 *
 * @typedef {object} Step
 * @property {() => Promise<any>} run
 * @property {string} [command]
 * @property {string} [name] Affected object, unless the errors of the step name it.
 * @property {number} [size] Number of affected objects, if there are several.
 *
 * @typedef {object} Plan
 * @property {string} title
 * @property {string} verb Label of the button that confirms.
 * @property {(values: any) => Step[]} steps Independent requests for the values of the fields.
 * @property {(values: any) => Promise<void>} [check] Throw an error if what the dialog shows is no longer true.
 * @property {string} [text] Effect of the action.
 * @property {string} [remains]
 * @property {string[]} [items] Names of all affected objects.
 * @property {Field[]} [fields]
 * @property {boolean} [isDestructive]
 * @property {boolean} [needsNumber] The user must type the number of items, even if there are few.
 * @property {(values: any) => void} [onDone]
 */

const MAX_ITEMS_WITHOUT_NUMBER = 20;
const PARALLEL_REQUESTS = 3;

const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Template tag that quotes the inserted values for a shell. */
export const shell = (strings, ...values) => String.raw(strings, ...values.map((value) => quote(String(value))));

/** Return a command line for the current datacenter. `rest` must be quoted. */
export function cli(command, rest) {
  const { datacenter } = route.value;
  return `discovery ${command}${datacenter === agent.datacenter ? "" : shell` -datacenter ${datacenter}`} ${rest}`;
}

/** Return a command line for a PUT request that has no command of its own. */
export function curl(target, body) {
  const url = `${location.origin}/v1/${target}?dc=${route.value.datacenter}`;
  return CURL_PUT + shell` ${url}` + (body ? shell` -d ${JSON.stringify(body)}` : "");
}

/** Error of a step that has left `undone` objects as they are, because another client has changed them. */
export class Conflict extends Error {
  constructor(message, undone = 1) {
    super(message);
    this.undone = undone;
  }
}

/** Throw the error of a plan's `check`, unless `isUnchanged`. */
export function requireUnchanged(isUnchanged, subject) {
  if (!isUnchanged)
    throw new Conflict(`Nothing was done, because ${subject} changed in the meantime. Close this and look again.`);
}

const countObjects = (steps) => steps.reduce((sum, { size = 1 }) => sum + size, 0);
const countDone = (steps) =>
  steps.reduce((sum, { size = 1, isDone, error }) => sum + (isDone ? size : size - (error?.undone ?? size)), 0);
const describeProgress = (steps) => `${number(countDone(steps))} of ${number(countObjects(steps))}`;

/** Run the steps that are not done while `mayContinue()` is true, and record `isDone` or `error` in each. */
async function runSteps(steps, mayContinue, onProgress) {
  const queue = steps.filter((step) => !step.isDone).values();
  async function work() {
    for (const step of queue) {
      if (!mayContinue()) return;
      try {
        await step.run();
        Object.assign(step, { isDone: true, error: undefined });
      } catch (error) {
        step.error = error;
        step.mayBeDone ||= isUncertain(error) || error instanceof Conflict;
      }
      onProgress();
    }
  }
  await Promise.all(Array.from({ length: PARALLEL_REQUESTS }, work));
}

function FieldInput({ field: { label, options, isLong, required }, value, onChange }) {
  const props = { value, required, onInput: (event) => onChange(event.target.value) };
  const input = options
    ? html`<select ...${props}>${options.map((option) => html`<option>${option}</option>`)}</select>`
    : html`<${isLong ? "textarea" : "input"} spellcheck=${false} autocapitalize="off" ...${props} />`;
  return html`<label class="field">${label}${input}</label>`;
}

function Failures({ steps }) {
  const describe = ({ name, error }) => (name && steps.length > 1 ? `${name}: ` : "") + describeFailure(error);
  const texts = unique(steps.filter((step) => step.error).map(describe));
  const summary = html`<p><b>${describeProgress(steps)} are done.</b> These are not:</p>`;
  return html`
    <div class="critical failure" role="alert" tabindex=${texts.length > 1 ? 0 : undefined}>
      ${texts.length > 0 && countObjects(steps) > 1 && summary}${texts.map((text) => html`<p>${text}</p>`)}
    </div>`;
}

/** @param {Plan} plan */
function Confirmation({
  title,
  text,
  remains,
  verb,
  items = [],
  fields = [],
  steps: listSteps,
  isDestructive,
  needsNumber,
  check,
  onDone,
}) {
  const [values, setValues] = useState(Object.fromEntries(fields.map(({ name, value = "" }) => [name, value])));
  const [typed, setTyped] = useState("");
  const steps = useMemo(() => listSteps(values), [values]);
  const [, setProgress] = useState(0);
  const write = useWrite();
  // Other values would then leave the result of the first ones behind.
  const hasBegun = steps.some((step) => step.isDone || step.mayBeDone);
  const open = steps.filter((step) => !step.isDone);
  const isOver =
    !write.isRunning && (write.error instanceof Conflict || (hasBegun && open.every(({ error }) => error instanceof Conflict)));

  async function execute(warnings) {
    const signal = getLeaveSignal();
    const mayContinue = () => write.isOpen() && !signal.aborted;
    if (!hasBegun) await check?.(values);
    await runSteps(steps, mayContinue, () => setProgress(countDone(steps)));
    if (!mayContinue()) notify(`At least ${describeProgress(steps)} were done.`);
    else if (steps.every((step) => step.isDone)) {
      closeDialog();
      onDone?.(values);
      reportDone("Done.", warnings);
    }
  }
  const progress = countObjects(steps) > 1 ? `Working… ${describeProgress(steps)}` : "Working…";
  const commands = unique(steps.map((step) => step.command).filter(Boolean)).join("\n");
  const mustType = needsNumber || items.length > MAX_ITEMS_WITHOUT_NUMBER;
  const numberField = { label: `Type ${items.length} to confirm` };
  const renderField = (field) => html`
    <${FieldInput} field=${field} value=${values[field.name]}
      onChange=${(value) => setValues({ ...values, [field.name]: value })} />`;
  return html`
    <${Dialog} title=${title}>
      <form onSubmit=${onSubmit(write, execute)}>
        <p>${text}</p>
        ${items.length > 0 && html`<pre class="items" tabindex="0">${items.join("\n")}</pre>`}
        <div inert=${write.isRunning || hasBegun}>${fields.map(renderField)}</div>
        <p class="quiet">${remains} ${commands && "Equivalent CLI commands:"}</p>
        ${commands && html`<${Code} text=${commands} />`}
        ${mustType && html`<${FieldInput} field=${numberField} value=${typed} onChange=${setTyped} />`}
        ${write.error ? html`<${WriteError} error=${write.error} />` : !write.isRunning && html`<${Failures} steps=${steps} />`}
        <div class="buttons">
          <button type="button" class="button" autofocus=${items.length > 0 || !fields.length} onClick=${closeDialog}>
            ${write.isRunning ? "Stop" : hasBegun || isOver ? "Close" : "Cancel"}
          </button>
          <button class="button ${isDestructive ? "danger" : "main"}" aria-disabled=${write.isRunning}
            disabled=${isOver || (mustType && typed.trim() !== String(items.length))}>
            ${write.isRunning ? progress : verb}
          </button>
        </div>
      </form>
    <//>`;
}

/** @param {Plan} plan */
export const confirmAction = (plan) => openDialog(Confirmation, plan);
