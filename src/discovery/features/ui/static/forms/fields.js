/** @file Fields of forms. Each has `label`, `value` and `onChange(value)`. */
import { capitalize } from "../core/format.js";
import { html, useLayoutEffect, useRef } from "../core/html.js";

/** Return a function that returns `value` and `onChange` for a field of the object. */
export const bindFields = (object, onChange) => (field) => ({
  value: object[field],
  onChange: (value) => onChange({ ...object, [field]: value }),
});

/** Text field. With `hidesLabel`, the label appears only as the placeholder. Other properties go to the input. */
export const Text = ({ label, value = "", onChange, isLong, hidesLabel, ...props }) => html`
  <label class="field">
    ${!hidesLabel && label}
    <${isLong ? "textarea" : "input"} aria-label=${label} placeholder=${hidesLabel ? label : undefined} spellcheck=${false}
      autocapitalize="off" value=${value} onInput=${(event) => onChange(event.target.value)} ...${props} />
  </label>`;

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
