/** @file Start of the interface: the bar, the footer, the state of the connection, and the current page. */
import { useReadOnlyReason } from "./components/actions.js";
import { DialogHost, loadDialog, openDialog } from "./components/dialog.js";
import { Headline, Lazy, Shape, useNow } from "./components/page.js";
import { isVisible, now, read, ruleChanges, useLoad, usePoll, waitForPreloads } from "./core/api.js";
import { duration, unique } from "./core/format.js";
import { agent, html, render, Store, useLayoutEffect, useMemo, useStore } from "./core/html.js";
import { link, loginResponse, navigate, route, useKeys } from "./core/router.js";
import { findPage, findSection, SECTIONS } from "./core/sections.js";
import { accessLosses, permissions, requestLogin, token } from "./core/session.js";
// Letters that follow "/" must reach the search, so it cannot be loaded on demand.
import { Search } from "./dialogs/search.js";
import { Services } from "./pages/services.js";

const MAX_SILENCE_MS = 6000;
const NO_LEADER = "The cluster has no leader.";

/** Reason why no page can be trusted, or empty. */
const outage = new Store("");

function ConnectionState() {
  const { data: leader, error, readAt } = usePoll("status/leader");
  const [time, askingSince] = [useNow(), useMemo(now, [useStore(isVisible)])];
  const isSilent = isVisible.value && time - Math.max(readAt ?? 0, askingSince) > MAX_SILENCE_MS;
  const reason = isSilent || error?.status ? "The servers are not responding." : leader === "" ? NO_LEADER : "";
  useLayoutEffect(() => outage.set(reason), [reason]);
  if (!error && !isSilent) return null;
  return html`<span class="not-live warning">Not live${readAt && `, last update ${duration(time - readAt)} ago`}</span>`;
}

function OutageNotice({ section }) {
  const reason = useStore(outage);
  // The page Cluster explains a missing leader itself.
  if (!reason || (section === "overview" && reason === NO_LEADER)) return null;
  return html`
    <div class="notice" role="alert">
      <${Shape} state="critical" />
      <p><b>${reason}</b> Nothing can be written, and this page may be out of date.</p>
      ${section !== "overview" && html`<a class="link" href=${link("overview", "server-status")}>Open Cluster</a>`}
    </div>`;
}

/** Watch the rules of the token. If the token is deleted, this query is refused, which clears all pages and dialogs. */
function PermissionWatch() {
  const { data } = usePoll(agent.hasAcls ? "internal/ui/permissions" : "");
  useLayoutEffect(() => {
    if (!data) return;
    const { RulesHash: old } = permissions.value;
    permissions.set(data);
    if (old && data.RulesHash && old !== data.RulesHash) ruleChanges.set(ruleChanges.value + 1);
  }, [JSON.stringify(data)]);
  return null;
}

function DatacenterChoice({ datacenter, section }) {
  const { data } = useLoad("datacenters", (signal) => read("catalog/datacenters", signal));
  const open = (event) => navigate(`${agent.contentPath}${event.target.value}/${section}`);
  return html`
    <select aria-label="Datacenter" value=${datacenter} onChange=${open}>
      ${unique([...(data ?? []), datacenter]).map((name) => html`<option key=${name} value=${name}>${name}</option>`)}
    </select>`;
}

function ReadOnlyLock() {
  const reason = useReadOnlyReason();
  if (!reason) return null;
  return html`
    <svg width="10" height="12" role="img">
      <title>Read only. ${reason}</title>
      <path d="M0 5h1.5V3.5a3.5 3.5 0 0 1 7 0V5H10v7H0zM3 5h4V3.5a2 2 0 0 0-4 0z" />
    </svg>`;
}

function Bar({ datacenter, section }) {
  useKeys({
    ...Object.fromEntries(SECTIONS.map(({ key, segments }) => [`g ${key}`, () => navigate(link(...segments))])),
    "/": () => openDialog(Search),
    "?": () => loadDialog("help"),
  });
  const login = html`<button class="link" onClick=${() => loadDialog("login")}>${token.value ? "Token" : "Log in"}</button>`;
  const sections = SECTIONS.filter((entry) => !entry.isHidden || entry === findSection(section));
  const renderSection = (entry) => html`
    <a href=${link(...entry.segments)} aria-current=${entry === findSection(section) && "page"}>${entry.label}</a>`;
  return html`
    <header class="bar">
      <a class="logo" href=${link("services")}>
        <svg width="17" height="16" aria-hidden="true">
          <path d="M0 8h3v8H0zM4.6 8h3v8h-3zM13.8 8h3v8h-3z" /><path class="link" d="M9.2 0h3v16h-3z" />
        </svg>
        discovery
      </a>
      <div class="datacenter"><${DatacenterChoice} datacenter=${datacenter} section=${section} /><${ReadOnlyLock} /></div>
      <nav class="tabs" aria-label="Main">${sections.map(renderSection)}</nav>
      <${ConnectionState} />
      <button class="find" onClick=${() => openDialog(Search)}>
        <span>Find<span class="wide"> a service, node or key</span></span><kbd>/</kbd>
      </button>
      ${agent.hasAcls && login}
    </header>`;
}

function Footer({ datacenter }) {
  return html`
    <footer>
      <span class="hint"><kbd>j</kbd><kbd>k</kbd> move</span>
      <span class="hint"><kbd>Enter</kbd> open</span>
      <span class="hint"><kbd>x</kbd> select</span>
      <span class="hint"><kbd>g</kbd> go to</span>
      <button class="hint" onClick=${() => loadDialog("help")}><kbd>?</kbd> all keys</button>
      <span class="end cut">${datacenter}, served by ${agent.node}</span>
      <a href=${link("settings")}>Settings</a>
    </footer>`;
}

function Page({ segments, params }) {
  const page = findPage(segments.filter(Boolean));
  if (!page) return html`<${Headline} title="Not found" text="This page does not exist." />`;
  if (page.module === "pages/services.js") return html`<${Services} params=${params} />`;
  return html`<${Lazy} key="${page.feature}/${page.module}" ...${page} props=${{ segments: segments.slice(1), params }} />`;
}

function App() {
  const { datacenter, segments, params } = useStore(route);
  // The key discards all data that was read in a different datacenter or with permissions that the user has lost.
  return html`
    <div class="app" key=${`${datacenter} ${useStore(accessLosses)}`}>
      <${PermissionWatch} />
      <${Bar} datacenter=${datacenter} section=${segments[0]} />
      <main>
        <${OutageNotice} section=${segments[0]} />
        <${Page} segments=${segments} params=${params} />
      </main>
      <${Footer} datacenter=${datacenter} />
      <${DialogHost} />
    </div>`;
}

if (loginResponse) await (await import("./dialogs/login.js")).finishLogin(loginResponse);
// An empty page that is drawn first would delay the rows.
await Promise.all([waitForPreloads(), requestLogin()]);
render(html`<${App} />`, document.getElementById("app"));
