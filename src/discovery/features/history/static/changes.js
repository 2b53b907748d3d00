/** @file The History tab: who changed objects, keys and maintenance modes. The URL holds `table` and `cursor`. */
import { List } from "../../ui/static/components/list.js";
import { Empty, Loaded } from "../../ui/static/components/page.js";
import { Off } from "../../ui/static/components/parts.js";
import { read, usePoll } from "../../ui/static/core/api.js";
import { listNames } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";
import { withParams } from "../../ui/static/core/router.js";
import { describeAuthor } from "./authors.js";
import DeletedKeys from "./deleted-keys.js";
import { describeGap } from "./gaps.js";

const MAX_GAPS = 1000;
const MAINTENANCE_ACTIONS = { created: "began", modified: "changed", found: "in progress", deleted: "ended" };
const TABLES = {
  objects: {
    label: "Configuration and ACLs",
    filter: "",
    name: (row) => `${row.Kind} ${row.Source && `${row.Source} → `}${row.Name}`,
  },
  kv: { label: "Keys", filter: "&keys", name: (row) => row.Key },
  checks: {
    label: "Maintenance",
    filter: "&maintenance",
    name: (row) => (row.ServiceID ? `${row.ServiceID} on ${row.Node}` : `node ${row.Node}`),
    action: ({ Action, Output }) => (Action === "deleted" && Output ? "deregistered" : MAINTENANCE_ACTIONS[Action]),
  },
  deleted: { label: "Deleted keys" },
};

const formatTime = (time) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** Fetch a page and add `items`, the rows to display: its changes interleaved with gaps, newest first. */
async function readPage(target, table, signal) {
  const page = await read(target, signal);
  if (!page.Node) return page;
  const { name, action } = TABLES[table];
  const changes = page.Rows.map((row) => ({
    key: row.Time,
    time: row.Time,
    name: name(row),
    action: action?.(row) ?? row.Action,
    author: describeAuthor(row.Author),
    accessor: row.Author?.AccessorID,
  }));
  const period = new URLSearchParams({ agent: page.Node, since: (page.More && changes.at(-1)?.time) || "" });
  const gaps = (await read(`history/gaps?${period}&limit=${MAX_GAPS}`, signal)).Rows.filter((gap) => gap.Tables.includes(table));
  const toItem = ({ StartTime, EndTime, Reason }) => ({
    key: `${Reason} ${StartTime}`,
    time: EndTime,
    name: `Gap since ${formatTime(StartTime)}`,
    action: "changes may be missing",
    author: describeGap(Reason),
  });
  return { ...page, items: [...changes, ...gaps.map(toItem)].sort((a, b) => b.time.localeCompare(a.time)) };
}

const renderRow = ({ time, name, action, author, accessor }) => html`
  <span class="name cut" title=${name}>${name}</span>
  <span class="cut">${action}</span>
  <span class="cut" title=${`${author} ${accessor ?? ""}`}>${author}</span>
  <time class="cut quiet" datetime=${time}>${formatTime(time)}</time>`;

export default function Changes({ params }) {
  const table = Object.keys(TABLES).find((each) => each === params.get("table")) ?? "objects";
  const cursor = params.get("cursor") ?? "";
  const isDeleted = table === "deleted";
  const source = isDeleted ? "kv" : table;
  const target = `history/${source}?optional&cursor=${encodeURIComponent(cursor)}${TABLES[source].filter}`;
  const query = usePoll(target, (signal) => readPage(target, source, signal));
  const renderLink = ([id, { label }]) => html`
    <a href=${withParams({ table: id, cursor: "" })} aria-current=${id === table && "page"}>${label}</a>`;
  function renderPage(page) {
    if (page.Unreachable) {
      return html`<p class="quiet">The history cannot be read now: no response from ${listNames(page.Unreachable)}.</p>`;
    }
    if (!page.Node) {
      const setting = 'history { retention = "30d" }';
      return html`<${Off} text="To see who changes what, enable the history on a server:" setting=${setting} />`;
    }
    const tabs = html`<nav class="tabs" aria-label="Kinds of changes">${Object.entries(TABLES).map(renderLink)}</nav>`;
    if (isDeleted) return html`<div class="toolbar">${tabs}</div><${DeletedKeys} name="" isPage />`;
    // `view` includes the newest change to keep it at the top. Otherwise the list appends new rows while the user is active.
    return html`
      <div class="toolbar">
        ${tabs}
        ${cursor && html`<a class="link" href=${withParams({ cursor: "" })}>Newest changes</a>`}
        ${page.More && html`<a class="link" href=${withParams({ cursor: page.Cursor })}>Older changes</a>`}
      </div>
      <${List} items=${page.items} label="Changes" kind="plain" view=${`${target} ${page.Rows[0]?.Time}`} renderRow=${renderRow}
        headings=${{ name: "Object", action: "Change", author: "Author", time: "Time" }}>
        <${Empty} text="There are no recorded changes that this token can read." />
      <//>`;
  }
  return html`<${Loaded} query=${query} isPart>${renderPage}<//>`;
}
