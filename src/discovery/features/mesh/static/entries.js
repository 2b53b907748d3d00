/** @file Configuration: the entries of all kinds. */
import { cli } from "../../ui/static/actions/confirm.js";
import { Actions } from "../../ui/static/components/actions.js";
import { List } from "../../ui/static/components/list.js";
import { Empty, FilterInput, Headline, Loaded, loginOr, Tabs } from "../../ui/static/components/page.js";
import { useWatch } from "../../ui/static/core/api.js";
import { filterRows } from "../../ui/static/core/filter.js";
import { count, number } from "../../ui/static/core/format.js";
import { agent, html, loadStyle, useMemo } from "../../ui/static/core/html.js";
import { link, navigate, setParams, withParams } from "../../ui/static/core/router.js";
import { Entry, NewEntry } from "./entries/entry.js";
import { describeKind } from "./entries/kinds.js";
import { entryLink } from "./entries/requests.js";

await loadStyle(import.meta.resolve("./entries.css"));

const PAGES = [
  { id: "intentions", label: "Intentions" },
  { id: "config", label: "Configuration" },
];
const collator = new Intl.Collator("en", { numeric: true });

function toRows(entries) {
  const rows = entries.map((entry) => ({ ...entry, key: `${entry.Kind}/${entry.Name}` }));
  return rows.sort((a, b) => collator.compare(a.Name, b.Name) || collator.compare(a.Kind, b.Kind));
}

const renderRow = (entry) => html`
  <a class="name cut" href=${entryLink(entry)} title=${entry.Name}>${entry.Name}</a>
  <span class="kind cut">${entry.Kind}</span>
  <span class="purpose cut quiet">${describeKind(entry.Kind)}</span>`;

function EntryList({ entries, params }) {
  const kind = params.get("kind") ?? "";
  const rows = useMemo(() => toRows(entries), [entries]);
  const byKind = useMemo(() => Map.groupBy(rows, (row) => row.Kind), [rows]);
  const items = useMemo(() => filterRows(kind ? (byKind.get(kind) ?? []) : rows, params.get("filter")), [rows, String(params)]);
  const open = () => navigate(withParams({ kind }, link("config", "create")));
  const create = { label: "New entry", shortcut: "n", kind: "main", run: open };
  const renderKind = (name) => html`<option value=${name}>${name} (${number(byKind.get(name)?.length ?? 0)})</option>`;
  const subject = rows.length ? count(rows.length, "entry configures", "entries configure") : "No entry configures";
  const advice = html`
    <${Empty} text="Create one here, or from a file:" command=${cli("config write", "web.hcl")} needs="service:read" />`;
  const text = agent.hasAcls ? `The token may read ${count(rows.length, "entry", "entries")}.` : `${subject} the mesh.`;
  return html`
    <${Headline} title="Configuration" actions=${html`<${Actions} actions=${[create]} resource="mesh" />`}
      ...${rows.length ? { text } : loginOr("the entries", { text })}>
      Entries set protocols, routing, gateways and intentions.
    <//>
    <${Tabs} tabs=${PAGES} current="config" href=${link}>
      <${FilterInput} label="Filter by name or kind" />
      <select aria-label="Kind" value=${kind} onChange=${(event) => setParams({ kind: event.target.value })}>
        <option value="">All kinds</option>
        ${[...new Set([...byKind.keys(), kind])].filter(Boolean).sort().map(renderKind)}
      </select>
    <//>
    <${List} items=${items} label="Config entries" kind="plain" view=${String(params)} renderRow=${renderRow}
      headings=${{ name: "Name", kind: "Kind", purpose: "Purpose" }}>
      ${rows.length ? html`<${Empty} text="No entry matches." />` : advice}
    <//>`;
}

function AllEntries({ params }) {
  return html`
    <${Loaded} query=${useWatch("config-entries")}>
      ${(entries) => html`<${EntryList} entries=${entries} params=${params} />`}
    <//>`;
}

export default function Configuration({ segments: [kind, name], params }) {
  if (name) return html`<${Entry} key="${kind}/${name}" kind=${kind} name=${name} />`;
  return html`<${kind === "create" ? NewEntry : AllEntries} params=${params} />`;
}
