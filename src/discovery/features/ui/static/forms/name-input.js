/** @file Input for the name of an object, with suggestions. Source: ARIA Authoring Practices, "Combobox Pattern". */
import { rule } from "../components/actions.js";
import { read, request, useLoad } from "../core/api.js";
import { agent, html, loadStyle, useLayoutEffect, useMemo, useRef, useState } from "../core/html.js";
import { route } from "../core/router.js";
import { findMatches, findNearest } from "./similar.js";

await loadStyle(import.meta.resolve("./forms.css"));

const MAX_SUGGESTIONS = 6;
const pluck = (field) => (objects) => objects.map((object) => object[field]);

/** `isFiltered`: the list omits the names that the token may not read. */
const SOURCES = {
  service: { target: "catalog/services", toNames: Object.keys, isFiltered: true },
  node: { target: "catalog/nodes", toNames: pluck("Node"), isFiltered: true },
  policy: { target: "acl/policies", toNames: pluck("Name"), ignoresCase: true },
  role: { target: "acl/roles", toNames: pluck("Name"), ignoresCase: true },
  datacenter: { target: "catalog/datacenters", toNames: (names) => names },
};

/** Running requests by kind and datacenter, which all inputs of a form share. */
const running = new Map();
let inputCount = 0;

function readNames(kind) {
  const { target, toNames } = SOURCES[kind];
  const key = `${kind} ${route.value.datacenter}`;
  if (!running.has(key)) {
    const response = read(target).finally(() => running.delete(key));
    running.set(key, response);
  }
  return running.get(key).then((data) => toNames(data).sort());
}

/** Return whether it is certain that no object has this name. */
function useIsUnknown(kind, names, name) {
  const { isFiltered, ignoresCase } = SOURCES[kind];
  const isSame = (other) => (ignoresCase ? other.toLowerCase() === name.toLowerCase() : other === name);
  const isAbsent = Boolean(names && name) && !names.some(isSame);
  const mayBeHidden = isAbsent && isFiltered && agent.hasAcls;
  const body = [rule(kind, name, "read")];
  const { data } = useLoad(mayBeHidden ? name : "", (signal) => request("POST", "internal/acl/authorize", { body, signal }));
  return mayBeHidden ? Boolean(data?.data[0].Allow) : isAbsent;
}

function Hint({ kind, name, names, onChoose }) {
  const nearest = useMemo(() => findNearest(names, name), [names, name]);
  const choice = html`<button type="button" class="link" onClick=${() => onChoose(nearest)}>${nearest}</button>`;
  return html`<span class="warning">${name}: no such ${kind}.</span>${nearest && html` Did you mean ${choice}?`}`;
}

/**
 * Input that accepts any name, and shows a hint below an unknown one.
 * @param {object} props
 * @param {keyof typeof SOURCES} props.kind
 * @param {string} props.label
 * @param {string} props.value
 * @param {(name: string) => void} props.onChange
 * @param {string[]} [props.extra] Further valid names, such as `*`.
 * @param {boolean} [props.required]
 * @param {boolean} [props.hidesLabel] The label appears only as the placeholder.
 */
export function NameInput({ kind, label, value = "", onChange, extra = [], required, hidesLabel }) {
  const [id] = useState(() => `name-${inputCount++}`);
  const [isOpen, setOpen] = useState(false);
  const [cursor, setCursor] = useState(-1);
  const input = useRef(null);
  const list = useRef(null);
  const { data } = useLoad(kind, () => readNames(kind));
  const names = useMemo(() => data && [...extra, ...data], [data]);
  // Intentions and identities name the service, never its proxy.
  const suggested = useMemo(() => names?.filter((name) => kind !== "service" || !name.endsWith("-sidecar-proxy")) ?? [], [names]);
  const isUnknown = useIsUnknown(kind, names, value);
  const matches = useMemo(() => findMatches(suggested, value, MAX_SUGGESTIONS), [suggested, value]);
  const options = isOpen && matches.some((name) => name !== value) ? matches : [];
  useLayoutEffect(() => void (options.length && list.current.scrollIntoView({ block: "nearest" })), [options.length]);

  function show(isShown) {
    setOpen(isShown);
    setCursor(-1);
  }
  function choose(name) {
    onChange(name);
    show(false);
    input.current.focus();
  }
  function move(step) {
    const next = cursor < 0 && step < 0 ? -1 : cursor + step;
    setOpen(true);
    setCursor((next + matches.length) % matches.length);
  }
  function handleKey(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    // The list covers the hint, so the first Enter must not submit an unknown name.
    const closesList = event.key === "Escape" || (event.key === "Enter" && !options.includes(value));
    if (step && matches.length) move(step);
    else if (event.key === "Enter" && options[cursor]) choose(options[cursor]);
    else if (closesList && options.length) show(false);
    else return;
    event.preventDefault();
  }
  function handleInput(event) {
    onChange(event.target.value);
    show(true);
  }
  const renderOption = (name, position) => html`
    <div id="${id}-${position}" class="cut" role="option" aria-selected=${position === cursor} onClick=${() => choose(name)}>
      ${name}
    </div>`;
  return html`
    <div class="name-input">
      <label class="field">
        ${!hidesLabel && label}
        <input ref=${input} role="combobox" aria-label=${label} placeholder=${hidesLabel ? label : undefined} value=${value}
          required=${required} aria-autocomplete="list" aria-controls=${id} aria-expanded=${options.length > 0}
          aria-activedescendant=${options[cursor] && `${id}-${cursor}`} aria-describedby="${id}-hint" autocomplete="off"
          spellcheck=${false} autocapitalize="off" onInput=${handleInput} onKeyDown=${handleKey} onClick=${() => show(true)}
          onBlur=${() => show(false)} />
      </label>
      <div ref=${list} id=${id} role="listbox" aria-label="Suggestions" hidden=${!options.length}
        onMouseDown=${(event) => event.preventDefault()}>${options.map(renderOption)}</div>
      <div id="${id}-hint" class="remark" aria-live=${options.length ? "off" : "polite"}>
        ${isUnknown && html`<${Hint} kind=${kind} name=${value} names=${suggested} onChoose=${choose} />`}
      </div>
    </div>`;
}
