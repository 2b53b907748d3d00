/** @file Dialog that describes an action, and executes it after a confirmation. */
import { closeDialog, Code, Dialog, notify, openDialog } from "../components/dialog.js";
import { getLeaveSignal, runAction } from "../core/action.js";
import { CURL_PUT } from "../core/api.js";
import { number, unique } from "../core/format.js";
import { agent, html, useLayoutEffect, useMemo, useState } from "../core/html.js";
import { route } from "../core/router.js";

/**
 * @typedef {{name: string, label: string, value?: string, options?: string[], isLong?: boolean, required?: boolean}} Field
 * @typedef {{run: () => Promise<any>, command?: string}} Step
 *
 * @typedef {object} Plan
 * @property {string} title
 * @property {string} verb Label of the button that confirms.
 * @property {(values: any) => Step[]} steps Independent requests for the values of the fields.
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

/** Run the steps that are not marked as done, until the signal aborts. Return the errors. */
async function runSteps(steps, signal) {
  const queue = steps.filter((step) => !step.isDone).values();
  const errors = [];
  async function work() {
    for (const step of queue) {
      if (signal.aborted) return;
      try {
        await runAction(step.run);
        step.isDone = true;
      } catch (error) {
        errors.push(error);
      }
    }
  }
  await Promise.all(Array.from({ length: PARALLEL_REQUESTS }, work));
  return errors;
}

function FieldInput({ field: { label, options, isLong, required }, value, onChange }) {
  const props = { value, required, onInput: (event) => onChange(event.target.value) };
  const input = options
    ? html`<select ...${props}>${options.map((option) => html`<option>${option}</option>`)}</select>`
    : html`<${isLong ? "textarea" : "input"} spellcheck=${false} autocapitalize="off" ...${props} />`;
  return html`<label class="field">${label}${input}</label>`;
}

function Failures({ errors, total }) {
  const texts = unique(errors.map((error) => (error.request ? `${error.message} (${error.request})` : error.message)));
  return html`
    <div class="critical" role="alert">
      ${errors.length > 0 && total > 1 && html`<p>${number(errors.length)} of ${number(total)} steps failed.</p>`}
      ${texts.slice(0, 5).map((text) => html`<p>${text}</p>`)}
    </div>`;
}

/** Return the state of the execution, and the handler that starts it. Closing the dialog stops further steps. */
function useExecution(steps, onDone) {
  const [state, setState] = useState({ errors: [] });
  const [controller] = useState(() => new AbortController());
  useLayoutEffect(() => () => controller.abort(), []);
  async function submit(event) {
    event.preventDefault();
    if (state.isRunning) return;
    setState({ errors: [], isRunning: true });
    const signal = AbortSignal.any([controller.signal, getLeaveSignal()]);
    const errors = await runSteps(steps, signal);
    if (signal.aborted) {
      notify(`At least ${number(steps.filter((step) => step.isDone).length)} of ${number(steps.length)} steps were done.`);
    } else if (errors.length) {
      setState({ errors });
    } else {
      closeDialog();
      notify("Done.");
      onDone();
    }
  }
  return { ...state, submit };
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
  onDone,
}) {
  const [values, setValues] = useState(Object.fromEntries(fields.map(({ name, value = "" }) => [name, value])));
  const [typed, setTyped] = useState("");
  const steps = useMemo(() => listSteps(values), [values]);
  const { errors, isRunning, submit } = useExecution(steps, () => onDone?.(values));
  const commands = unique(steps.map((step) => step.command).filter(Boolean)).join("\n");
  const mustType = needsNumber || items.length > MAX_ITEMS_WITHOUT_NUMBER;
  const numberField = { label: `Type ${items.length} to confirm` };
  const renderField = (field) => html`
    <${FieldInput} field=${field} value=${values[field.name]}
      onChange=${(value) => setValues({ ...values, [field.name]: value })} />`;
  return html`
    <${Dialog} title=${title}>
      <form onSubmit=${submit}>
        <p>${text}</p>
        ${items.length > 0 && html`<pre class="items" tabindex="0">${items.join("\n")}</pre>`}
        ${fields.map(renderField)}
        <p class="quiet">${remains} ${commands && "Equivalent CLI commands:"}</p>
        ${commands && html`<${Code} text=${commands} />`}
        ${mustType && html`<${FieldInput} field=${numberField} value=${typed} onChange=${setTyped} />`}
        <${Failures} errors=${errors} total=${steps.length} />
        <div class="buttons">
          <button type="button" class="button" autofocus=${items.length > 0 || !fields.length} onClick=${closeDialog}>
            Cancel
          </button>
          <button class="button ${isDestructive ? "danger" : "main"}" aria-disabled=${isRunning}
            disabled=${mustType && typed.trim() !== String(items.length)}>${isRunning ? "Working…" : verb}</button>
        </div>
      </form>
    <//>`;
}

/** @param {Plan} plan */
export const confirmAction = (plan) => openDialog(Confirmation, plan);
