/** @file List with keyboard control and selection. Only the visible rows are in the document. */
import { checkOutput } from "../core/health.js";
import { agent, classes, html, useLayoutEffect, useMemo, useRef, useState, useStore } from "../core/html.js";
import { isIdle, route, setParams, useKeys } from "../core/router.js";
import { copy, showText } from "./dialog.js";

/**
 * @typedef {object} Item
 * @property {string} key
 * @property {string} [id] Name for the user, if it differs from the key.
 * @property {string} [caption] Class name of a row that only describes other rows. The cursor skips it.
 * @property {object} [problem] Check whose output the key `o` shows.
 */

const EXTRA_ROWS = 4;

/** Return `items` in the order of `shown`. Removed items stay and are marked; new ones are appended. */
function retainOrder(shown, items) {
  const remaining = new Map(items.map((item) => [item.key, item]));
  const retained = shown.map((old) => {
    const item = remaining.get(old.key) ?? { ...old, isRemoved: true };
    remaining.delete(old.key);
    return item;
  });
  return [...retained, ...remaining.values()];
}

/** Return the items in an order that changes only with `view`, or while the user is idle. */
export function useSteadyOrder(items, view) {
  const idle = useStore(isIdle);
  const shown = useRef(null);
  return useMemo(() => {
    const mayMove = idle || !shown.current || shown.current.view !== view;
    shown.current = { view, items: mayMove ? items : retainOrder(shown.current.items, items) };
    return shown.current.items;
  }, [items, view, idle]);
}

/** Return the positions of the rows in the window. Either the list or the whole page may scroll. */
function useVisiblePositions(container, total) {
  const [first, setFirst] = useState(0);
  const [end, setEnd] = useState(0);
  useLayoutEffect(() => {
    function measure() {
      const { top, height } = container.current.getBoundingClientRect();
      if (!height) return;
      setFirst(Math.max(0, Math.floor((-top * total) / height) - EXTRA_ROWS));
      setEnd(Math.ceil((Math.max(0, innerHeight - top) * total) / height) + EXTRA_ROWS);
    }
    const controller = new AbortController();
    const observer = new ResizeObserver(measure);
    // The outer elements change their size when something above the list moves it.
    for (const element of [container.current, container.current.parentElement, document.body]) observer.observe(element);
    for (const type of ["scroll", "resize"]) addEventListener(type, measure, { capture: true, signal: controller.signal });
    measure();
    return () => {
      controller.abort();
      observer.disconnect();
    };
  }, [total]);
  return Array.from({ length: Math.min(end, total) - first }, (_, offset) => first + offset);
}

/** Return the position of the current row (-1: none), and a function that sets it by key. Its keys also move the focus. */
function useCursor(container, items) {
  const [key, setKey] = useState(undefined);
  const position = useMemo(() => items.findIndex((item) => item.key === key), [items, key]);
  const focusRow = () => (container.current.querySelector(".current a") ?? container.current.querySelector(".current"))?.focus();
  useLayoutEffect(() => {
    if (key !== undefined && !container.current.querySelector(".current:focus-within")) focusRow();
  }, [key]);

  function move(start, step) {
    let next = start + step;
    while (items[next]?.caption) next += step;
    if (items[next]) setKey(items[next].key);
    else focusRow();
  }
  const down = () => move(position, 1);
  const up = () => move(position, -1);
  useKeys({ j: down, ArrowDown: down, k: up, ArrowUp: up, Home: () => move(-1, 1), End: () => move(items.length, -1) });
  return [position, setKey];
}

/** Return the selected ones of `items`, and functions that change the selection. It is stored in the address. */
export function useSelection(items) {
  const keys = new Set(useStore(route).params.getAll("selected"));
  return {
    keys,
    items: keys.size ? items.filter((item) => keys.has(item.key)) : [],
    toggle: (key) => setParams({ selected: keys.has(key) ? [...keys].filter((other) => other !== key) : [...keys, key] }),
    selectAll: () => setParams({ selected: items.map((item) => item.key) }),
    clear: () => setParams({ selected: [] }),
  };
}

function Row({ item, position, total, kind, isCurrent, isNew, selection, renderRow, onFocus }) {
  const isSelected = selection?.keys.has(item.key);
  const cells = useMemo(() => renderRow(item), [item, renderRow]);
  const states = classes(isCurrent && "current", isSelected && "selected", item.isRemoved && "removed", isNew && "new");
  // With a custom property for the position, the browser could not reuse the styles of the cells for other rows.
  const top = `calc(${position} * var(--row-height))`;
  const checkbox =
    selection &&
    !item.caption &&
    html`
    <input type="checkbox" aria-label="Select ${item.id ?? item.key}" checked=${isSelected} tabindex=${isCurrent ? undefined : -1}
      onChange=${() => selection.toggle(item.key)} />`;
  return html`
    <div class="${item.caption ?? `row ${kind}`} ${states}" role="listitem" tabindex="-1" style=${{ top }}
      aria-setsize=${total} aria-posinset=${position + 1} onfocusin=${() => item.caption || onFocus(item.key)}>
      ${checkbox}${cells}
    </div>`;
}

/** Screen readers get the rows as items of a list, whose text needs no headings. */
function Headings({ kind, headings }) {
  const columns = Object.entries(headings).filter(([name]) => name !== "actions" || agent.canWrite);
  const cells = columns.map(([name, text]) => html`<span class="${name} cut">${text}</span>`);
  return html`<div class="headings ${kind}" aria-hidden="true">${cells}</div>`;
}

/**
 * @param {object} props
 * @param {Item[]} props.items
 * @param {string} props.label
 * @param {string} props.kind Class name of the rows.
 * @param {(item: any) => any} props.renderRow
 * @param {Record<string, string>} [props.headings] Heading of each column, by a class name that its cells may have too.
 * @param {string} [props.view] Filter and order that the user has chosen. If it changes, the rows move at once.
 * @param {boolean} [props.isPartial] More items are loading.
 * @param {ReturnType<typeof useSelection>} [props.selection]
 * @param {(item: any) => void} [props.onCursor] Receives the row under the cursor, or undefined.
 * @param {object} [props.style]
 * @param {any} [props.children] Content for an empty list.
 */
export function List({ items: latest, label, kind, renderRow, headings, view, isPartial, selection, onCursor, style, children }) {
  const container = useRef(null);
  const items = useSteadyOrder(latest, view);
  const positions = useVisiblePositions(container, items.length);
  const [cursor, setCursor] = useCursor(container, items);
  const knownKeys = useMemo(() => new Set(items.map((item) => item.key)), [view, isPartial]);
  useLayoutEffect(() => void container.current.parentElement.scrollTo(0, 0), [view]);
  const current = items[cursor];
  useLayoutEffect(() => {
    onCursor?.(current);
    return () => onCursor?.(undefined);
  }, [current]);
  useKeys({
    x: current && selection && (() => selection.toggle(current.key)),
    a: !isPartial && selection?.selectAll,
    y: current && (() => copy(current.id ?? current.key)),
    o: current?.problem && (() => showText(`${current.problem.Name} on ${current.problem.Node}`, checkOutput(current.problem))),
  });
  // The current row has the focus, so it must exist outside the window too.
  if (current && !positions.includes(cursor)) positions.splice(cursor < positions[0] ? 0 : positions.length, 0, cursor);
  const shared = { kind, selection, renderRow, total: items.length, onFocus: setCursor };
  const renderPosition = (position) => html`
    <${Row} key=${items[position].key} item=${items[position]} position=${position} isCurrent=${position === cursor}
      isNew=${!knownKeys.has(items[position].key)} ...${shared} />`;
  return html`
    <div class="list scroll ${kind}-list" tabindex="0" style=${style}>
      ${headings && items.length > 0 && html`<${Headings} kind=${kind} headings=${headings} />`}
      <div ref=${container} class="rows" role="list" aria-label=${label} style=${{ "--total": items.length }}>
        ${positions.map(renderPosition)}
      </div>
      ${!items.length && children}
    </div>`;
}
