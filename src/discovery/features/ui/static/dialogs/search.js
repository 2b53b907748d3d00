/** @file Search for services, nodes, keys and actions. */
import { rule, useMissingRule, useReadOnlyReason } from "../components/actions.js";
import { attempt, closeDialog, Dialog } from "../components/dialog.js";
import { ErrorNotice, FilterNotice, Shape } from "../components/page.js";
import { renderShare } from "../components/summaries.js";
import { read, useKeySearch, useLoad } from "../core/api.js";
import { toSummaryRow } from "../core/health.js";
import { html, useMemo, useState } from "../core/html.js";
import { keyLink, link, navigate } from "../core/router.js";
import { findNearest } from "../forms/similar.js";

const MAX_RESULTS = 10;
const MAX_ACTIONS = 3;

const toResult = (kind, name, address) => ({ kind, name, run: () => navigate(address()) });

async function readCatalog(signal) {
  // Unlike the list of the catalog, the summaries have no sidecars.
  const [{ Services }, { Nodes }] = await Promise.all(
    ["service", "node"].map((kind) => read(`internal/ui/${kind}-health`, signal)),
  );
  const convert = (kind, page) => (summary) => ({ ...toResult(kind, summary.Name, () => link(page, summary.Name)), summary });
  return [...Services.map(convert("Service", "services")), ...Nodes.map(convert("Node", "nodes"))];
}

/** Return the services and nodes whose name is most similar to the text, unless a name contains it. */
function findMisspelt(catalog, text) {
  const names = catalog.map(({ name }) => name);
  const nearest = names.some((name) => name.toLowerCase().includes(text)) ? undefined : findNearest(names, text);
  return catalog.filter(({ name }) => name === nearest);
}

function State({ summary }) {
  const row = toSummaryRow(summary);
  return row.problem && html`<span class="state"><${Shape} state=${row.state} /> ${renderShare(row)}</span>`;
}

/** Return the results that contain the text: those that start with it first, and among them the shortest. */
function rank(results, text) {
  const score = ({ name }) => (name.toLowerCase().startsWith(text) ? 0 : 1000) + name.length;
  return results.filter(({ name }) => name.toLowerCase().includes(text)).sort((a, b) => score(a) - score(b));
}

/** Return the actions for a text such as "drain payments-3". The ID of the instance must start with its service's name. */
function useActionResults(catalog, text) {
  const [, verb = "deregister", id] = /^(?:(deregister|drain) +)?(.*)$/s.exec(text);
  const services = catalog.filter(({ kind, name }) => kind === "Service" && id.startsWith(name.toLowerCase()));
  const service = useReadOnlyReason() ? "" : services.at(-1)?.name;
  const missing = useMissingRule(service ? [rule("service", service)] : []);
  const { data } = useLoad(service, async () => {
    const actions = await import("../actions/instances.js");
    return { actions, instances: await actions.readInstances([service]) };
  });
  const instances = data?.instances.filter((instance) => instance.id.toLowerCase().includes(id)) ?? [];
  return instances.slice(0, MAX_ACTIONS).map((instance) => ({
    kind: missing ? `Needs ${missing}` : "Action",
    name: `${verb} ${instance.id} on ${instance.node}`,
    run: () => missing || data.actions[verb]([instance]),
  }));
}

function useResults(text) {
  const catalog = useLoad("catalog", readCatalog);
  const keys = useKeySearch(text, "", MAX_RESULTS);
  const actions = useActionResults(catalog.data ?? [], text);
  const matches = keys.data?.text === text ? (keys.data.Matches ?? []) : [];
  const keyResults = matches.map(({ Key, InName }) => toResult(InName ? "Key" : "Value of key", Key, () => keyLink(Key)));
  const inValues = keyResults.filter(({ kind }) => kind !== "Key");
  const misspelt = useMemo(() => findMisspelt(catalog.data ?? [], text), [catalog.data, text]);
  const found = text ? [...rank([...(catalog.data ?? []), ...keyResults], text), ...inValues, ...misspelt] : [];
  return {
    results: [...found.slice(0, MAX_RESULTS), ...actions],
    failed: catalog.error ? catalog : keys,
    filtered: catalog.isFiltered ? catalog : keys,
    isComplete: catalog.data && keys.data?.text === text,
  };
}

export function Search() {
  const [text, setText] = useState("");
  const [cursor, setCursor] = useState(0);
  const { results, failed, filtered, isComplete } = useResults(text.trim().toLowerCase());

  function handleKey(event) {
    const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
    if (step === undefined || !results.length) return;
    event.preventDefault();
    if (step) setCursor((cursor + step + results.length) % results.length);
    else if (results[cursor]) attempt(results[cursor].run);
  }
  function handleInput(event) {
    setText(event.target.value);
    setCursor(0);
  }
  const renderResult = ({ kind, name, summary, run }, position) => html`
    <div id="result-${position}" role="option" aria-selected=${position === cursor} onClick=${() => attempt(run)}>
      <span class="cut">${name}</span>${summary && html`<${State} summary=${summary} />`}<span class="end quiet">${kind}</span>
    </div>`;
  return html`
    <${Dialog} title="Find a service, node or key" kind="search">
      <input role="combobox" aria-labelledby="dialog-title" aria-controls="results" aria-expanded=${results.length > 0}
        aria-activedescendant=${results[cursor] && `result-${cursor}`} spellcheck=${false} autocapitalize="off"
        onInput=${handleInput} onKeyDown=${handleKey} />
      <div id="results" role="listbox" aria-label="Results">${results.map(renderResult)}</div>
      ${isComplete && !results.length && html`<p class="quiet">Nothing matches.</p>`}
      <${ErrorNotice} query=${failed} />
      <${FilterNotice} query=${filtered} isPart />
      <div class="buttons"><button class="link" onClick=${closeDialog}>Close</button></div>
    <//>`;
}
