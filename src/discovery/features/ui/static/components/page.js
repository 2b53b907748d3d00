/** @file Parts of a page: signs for states and times, first sentence, tabs, side column, loading and failure. */
import { now, useLoad } from "../core/api.js";
import { clockTime, duration, listNames, number } from "../core/format.js";
import { STATES } from "../core/health.js";
import { agent, classes, html, Store, useEffect, useLayoutEffect, useRef, useState, useStore } from "../core/html.js";
import { isIdle, navigate, route, setParams, useKeys } from "../core/router.js";
import { permissions, token } from "../core/session.js";
import { Code, loadDialog } from "./dialog.js";

const OUTLINES = { critical: "M0 0h11v11H0z", warning: "M5.5 .5 11.5 11H-.5z", maintenance: "M0 0h4v11H0zM7 0h4v11H7z" };
const BAR_HEIGHTS = { passing: 6, maintenance: 11, warning: 14, critical: 20 };
const COMB_WIDTH = 150;
const MAX_BARS = 60;

const ticks = new Store(0);
setInterval(() => ticks.set(ticks.value + 1), 1000);

/** Shape of a state. Passing has none. */
export function Shape({ state }) {
  if (!OUTLINES[state]) return html`<span class="shape" />`;
  return html`
    <svg class="shape ${state}" width="11" height="11" role="img" aria-label=${state}><path d=${OUTLINES[state]} /></svg>`;
}

/** Chart with one bar per instance, or proportions for many. A state that occurs has at least one bar. */
export function Comb({ counts, total }) {
  const scale = Math.min(1, MAX_BARS / total);
  const bars = STATES.flatMap((state) => Array(Math.ceil(counts[state] * scale)).fill(state));
  const step = Math.min(7, COMB_WIDTH / bars.length);
  const draw = (state) =>
    bars.map((bar, place) => (bar === state ? `M${place * step} 20v-${BAR_HEIGHTS[bar]}h${(step * 5) / 7}V20z` : ""));
  return html`
    <svg class="comb" width=${COMB_WIDTH} height="20" aria-hidden="true">
      ${STATES.map((state) => counts[state] > 0 && html`<path class=${state} d=${draw(state).join("")} />`)}
    </svg>`;
}

/** Return the time of the agent, and render again every second. */
export function useNow() {
  useStore(ticks);
  return now();
}

export function Age({ since }) {
  const time = useNow();
  return html`<span class="age quiet">${since && duration(time - Date.parse(since))}</span>`;
}

const ANNOUNCE_MS = 10_000;

export function useTitle(title) {
  useEffect(() => {
    document.title = `${title} · ${route.value.datacenter} · discovery`;
  }, [title]);
}

/** Live region that repeats the text of an element for screen readers, at most every ten seconds. */
function Announcement({ source }) {
  const [text, setText] = useState("");
  useEffect(() => {
    const timer = setInterval(() => setText(source.current.textContent), ANNOUNCE_MS);
    return () => clearInterval(timer);
  }, []);
  return html`<div class="hidden" aria-live="polite">${text}</div>`;
}

/** Return the ref for an element whose height stays while the user is active, so that the rows below it do not move. */
function useSteadyHeight() {
  const element = useRef(null);
  const idle = useStore(isIdle);
  useLayoutEffect(() => {
    element.current.style.setProperty("--steady-height", idle ? "auto" : `${element.current.offsetHeight}px`);
  }, [idle]);
  return element;
}

/** First sentence: `bold`, then `text`, and the children below. `parents` has label and address of the pages above. */
export function Headline({ title, bold, text, parents = [], actions, children }) {
  const heading = useRef(null);
  useTitle(title);
  useKeys({ Escape: parents.length && (() => navigate(parents.at(-1)[1])) });
  return html`
    <div class="headline" ref=${useSteadyHeight()}>
      <div>
        <div class="parents">${parents.map(([label, href]) => html`<a href=${href}>${label}</a>`)}</div>
        <h1 ref=${heading}><b>${bold}</b>${text}</h1>
        <p>${children}</p>
      </div>
      ${actions}
      <${Announcement} source=${heading} />
    </div>`;
}

const isLoggedOut = () => agent.hasAcls && !token.value;

/** Return the properties of a headline for `things` of which the reply has none. Without a token, they may only be hidden. */
export const loginOr = (things, headline) => (isLoggedOut() ? { bold: "Log in", text: ` to see ${things}.` } : headline);

/** Return the same for one object. `predicate` says that it is missing. */
export const describeMissing = (name, predicate) =>
  loginOr(name, { bold: name, text: ` ${predicate}${agent.hasAcls ? ", as far as the token may see" : ""}.` });

const LoginButton = () => html`<button class="button" onClick=${() => loadDialog("login")}>Log in</button>`;

export function ErrorNotice({ query: { error, data, readAt, reload } }) {
  if (!error) return null;
  const age = readAt ? `as of ${clockTime(readAt)}` : "of unknown age";
  return html`
    <div class="notice" role="alert">
      <${Shape} state="critical" />
      <p>
        <b>${error.message}</b><br />
        <code>${error.request}</code>${data !== undefined && ` The page shows data ${age}.`}
      </p>
      ${error.status === 403 && agent.hasAcls && html`<${LoginButton} />`}
      <button class="button" onClick=${reload}>Try again</button>
    </div>`;
}

export const listReadRules = (resources) => listNames(resources.map((resource) => `${resource}:read`));

export function FilterNotice({ query: { isFiltered, hidden }, isPart }) {
  if (!isFiltered) return null;
  const cause = hidden.length ? `does not have ${listReadRules(hidden)} for all names` : "may not read everything";
  return html`
    <p class="filtered quiet">
      <b>This ${isPart ? "list" : "page"} is filtered:</b> the ${token.value ? "" : "default "}token ${cause}.
    </p>`;
}

export const Loading = () => html`<div class="loading" role="status" aria-label="Loading" />`;

/**
 * Content that needs a query. It says whether the data is out of date, filtered or refused.
 * The child is a function of the data and the query. `isPart`: the page already has a headline.
 */
export function Loaded({ query, isPart, children: renderData }) {
  function renderPlaceholder() {
    if (!query.error) return html`<${Loading} />`;
    const failure = { text: "This page could not be read." };
    const headline = query.error.status === 403 ? loginOr("this page", failure) : failure;
    return !isPart && html`<${Headline} title="Error" ...${headline} />`;
  }
  return html`
    <${ErrorNotice} query=${query} />
    <${FilterNotice} query=${query} isPart=${isPart} />
    ${query.data === undefined ? renderPlaceholder() : renderData(query.data, query)}`;
}

/** Content that needs a module, which is loaded on demand. The child is a function of its exports. */
export function Imported({ module, isQuiet, ...props }) {
  const query = useLoad(module, () => import(`../${module}`));
  if (isQuiet && !query.data && !query.error) return null;
  // After an upgrade of the agent, only a new page has the current addresses of the modules.
  return html`<${Loaded} query=${{ ...query, reload: () => location.reload() }} ...${props} />`;
}

/** Default export of a module in a feature's directory `static/`. `isQuiet`: nothing is shown while the module loads. */
export function Lazy({ feature, module, props, isPart, isQuiet }) {
  return html`
    <${Imported} module="../../${feature}/static/${module}" isPart=${isPart} isQuiet=${isQuiet}>
      ${(loaded) => html`<${loaded.default} ...${props} />`}
    <//>`;
}

/**
 * Advice for a list without items. `needs` names the rules without which the list is always empty, such as `key:read`.
 * Without `text`, the caller knows that something is hidden.
 */
export function Empty({ text, command, needs }) {
  const { Hidden } = useStore(permissions);
  const hidden = Hidden?.filter((resource) => needs?.includes(`${resource}:`));
  const mayHide = needs && agent.hasAcls && (!text || hidden?.length !== 0);
  const rules = text && hidden ? listReadRules(hidden) : needs;
  const subject = token.value ? "The token shows" : "Without a token, you see";
  // Without a token, an empty list says nothing about what exists.
  const advice = !(mayHide && !token.value) && html`<p>${text}</p>${command && html`<${Code} text=${command} />`}`;
  return html`
    <div class="empty">
      ${mayHide && html`<p>${subject} only what is allowed by <code>${rules}</code>. <${LoginButton} /></p>`}
      ${advice}
    </div>`;
}

/** Links to the views of a page. A tab has `id` and `label`, and optionally `total` and `state`. */
export function Tabs({ tabs, current, href, children }) {
  const renderTab = ({ id, label, total, state }) => html`
    <a href=${href(id)} aria-current=${id === current && "page"}>
      ${state && total > 0 && html`<${Shape} state=${state} />`}${label}
      ${total !== undefined && html` <span class="quiet">${number(total)}</span>`}
    </a>`;
  return html`<div class="toolbar"><nav class="tabs" aria-label="Views">${tabs.map(renderTab)}</nav>${children}</div>`;
}

/** Input for the parameter `filter`. `resets` has further parameters that a new text changes. */
export function FilterInput({ label, resets }) {
  const input = useRef(null);
  useKeys({ f: () => input.current.focus() });
  return html`
    <input ref=${input} type="search" aria-label=${label} placeholder=${label} spellcheck=${false} autocapitalize="off"
      value=${useStore(route).params.get("filter") ?? ""}
      onInput=${(event) => setParams({ ...resets, filter: event.target.value })} />`;
}

/** Main column and side column. On narrow screens, a button or a new value of `opensFor` opens the side column. */
export function Columns({ sideTitle, side, opensFor, children }) {
  const [isOpen, setOpen] = useState(false);
  useLayoutEffect(() => setOpen(Boolean(opensFor)), [opensFor]);
  return html`
    <div class="columns">
      <section>${children}</section>
      <section class=${classes("side", isOpen && "open")} aria-label=${sideTitle}>
        <h2>${sideTitle}</h2>
        <button class="link" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${sideTitle}</button>
        <div class="scroll" tabindex="0">${side}</div>
      </section>
    </div>`;
}

/** List of `[name, value, remark]`. Entries without a value are omitted. */
export function Facts({ facts }) {
  const renderFact = ([name, value, remark]) => html`
    <dt>${name}</dt><dd>${value}</dd>${remark && html`<dd class="quiet">${remark}</dd>`}`;
  return html`<dl>${facts.filter(([, value]) => value).map(renderFact)}</dl>`;
}
