/** @file Fields of forms. Each has `label`, `value` and `onChange(value)`. */
import { capitalize } from "../core/format.js";
import { html, Store, useLayoutEffect, useRef, useStore } from "../core/html.js";

/** Return a function that returns `value` and `onChange` for a field of the object. */
export const bindFields = (object, onChange) => (field) => ({
  value: object[field],
  onChange: (value) => onChange({ ...object, [field]: value }),
});

/**
 * What the servers have said about a field of the open form.
 * @type {Store<{label?: string, texts?: string[], state?: string}>}
 */
export const fieldReport = new Store({});

/** Text area with line numbers. Those that `remarks` name, as in "line 12", are marked. Other properties go to the input. */
export function NumberedText({ value, remarks = [], inputRef, ...props }) {
  const named = new Set(remarks.map((text) => Number(/\bline (\d+)/.exec(text)?.[1])));
  const renderNumber = (_, position) =>
    html`${named.has(position + 1) ? html`<mark>${position + 1}</mark>` : position + 1}${"\n"}`;
  const scroll = ({ target }) => (target.previousElementSibling.scrollTop = target.scrollTop);
  return html`
    <div class="numbered">
      <pre aria-hidden="true">${value.split("\n").map(renderNumber)}</pre>
      <textarea ref=${inputRef} wrap="off" value=${value} onScroll=${scroll} ...${props} />
    </div>`;
}

/** Text field. With `hidesLabel`, the label appears only as the placeholder. Other properties go to the input. */
export function Text({ label, value = "", onChange, isLong, hidesLabel, ...props }) {
  const report = useStore(fieldReport);
  const texts = report.label === label ? report.texts : [];
  return html`
    <label class="field">
      ${!hidesLabel && label}
      <${isLong ? NumberedText : "input"} aria-label=${label} placeholder=${hidesLabel ? label : undefined} spellcheck=${false}
        autocapitalize="off" value=${value} onInput=${(event) => onChange(event.target.value)} ...${props}
        aria-invalid=${texts.length > 0 && report.state === "critical"} ...${isLong && { remarks: texts }} />
      ${texts.map((text) => html`<p class=${report.state} role="alert">${text}</p>`)}
    </label>`;
}

/** Choice of one of `options`, which has the labels by value. */
export const Choice = ({ label, value, onChange, options, hidesLabel }) => html`
  <label class="field">
    ${!hidesLabel && label}
    <select aria-label=${label} value=${value} onInput=${(event) => onChange(event.target.value)}>
      ${Object.entries(options).map(([option, text]) => html`<option value=${option}>${text}</option>`)}
    </select>
  </label>`;

export const Checkbox = ({ label, value, onChange }) => html`
  <label class="checkbox">
    <input type="checkbox" checked=${Boolean(value)} onChange=${(event) => onChange(event.target.checked)} />${label}
  </label>`;

/**
 * List to which the user adds items. The child is a function of an item and its `onChange`.
 * @param {object} props
 * @param {string} props.label
 * @param {string} props.noun Name of one item.
 * @param {any[]} props.value
 * @param {(items: any[]) => void} props.onChange
 * @param {any} props.blank New item.
 * @param {string} [props.empty] Meaning of an empty list.
 * @param {boolean} [props.isOrdered] The items have numbers, and can be moved.
 * @param {(item: any, onChange: (item: any) => void) => any} props.children
 */
export function Items({ label, noun, value, onChange, blank, empty, isOrdered, children: renderItem }) {
  const items = value ?? [];
  const container = useRef(null);
  const nextFocus = useRef("");
  useLayoutEffect(() => {
    if (nextFocus.current) container.current.querySelector(`:scope > ${nextFocus.current}`).focus();
    nextFocus.current = "";
  });
  function change(next, focus) {
    nextFocus.current = focus;
    onChange(next);
  }
  const add = () => change([...items, blank], `:nth-child(${items.length + 1}) :is(input, select)`);
  const remove = (position) => change(items.toSpliced(position, 1), ".add button");
  function move(from, to, direction) {
    if (to < 0 || to >= items.length) return;
    change(items.with(from, items[to]).with(to, items[from]), `:nth-child(${to + 1}) > .tools .${direction}`);
  }
  function renderRow(item, position) {
    const name = `${noun} ${position + 1}`;
    const renderMove = (direction, text, to) => html`
      <button type="button" class="link ${direction}" aria-label="Move ${name} ${direction}" aria-disabled=${!items[to]}
        onClick=${() => move(position, to, direction)}>${text}</button>`;
    return html`
      <div class="item" role="group" aria-label=${name}>
        <div class="inputs">${renderItem(item, (changed) => onChange(items.with(position, changed)))}</div>
        <div class="tools" data-name=${capitalize(name)}>
          ${isOrdered && [renderMove("up", "Up", position - 1), renderMove("down", "Down", position + 1)]}
          <button type="button" class="link" aria-label="Remove ${name}" onClick=${() => remove(position)}>Remove</button>
        </div>
      </div>`;
  }
  return html`
    <div class="item-list ${isOrdered ? "ordered" : ""}" role="group" aria-label=${label}>
      <span class="quiet">${label}</span>
      <div ref=${container}>
        ${items.map(renderRow)}
        <div class="add">
          ${!items.length && empty && html`<span>${empty}</span>`}
          <button type="button" class="link" onClick=${add}>Add ${noun}</button>
        </div>
      </div>
    </div>`;
}
