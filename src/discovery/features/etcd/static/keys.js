/** @file Keys and directories below a prefix, or those that match a search or have a lease. */
import { List } from "../../ui/static/components/list.js";
import { Empty, FilterInput, Headline } from "../../ui/static/components/page.js";
import { count, number } from "../../ui/static/core/format.js";
import { html, useRef } from "../../ui/static/core/html.js";
import { link } from "../../ui/static/core/router.js";
import { EtcdPage, formatSize, keysLink, listParents, Paging, useEtcd, Views } from "./shared.js";

function KeysHeadline({ prefix, lease, total, revision }) {
  if (lease) {
    const parents = [["Leases", link("etcd", "leases")]];
    return html`
      <${Headline} title="Lease ${lease}" bold="Lease ${lease}" parents=${parents}>Its keys are deleted when it ends.<//>`;
  }
  return html`
    <${Headline} title=${prefix || "etcd"} bold=${prefix || "etcd"} text=" has ${total ? count(total, "key") : "no keys"}."
      parents=${prefix ? listParents(prefix) : []}>
      The revision is ${number(revision)}. These keys are separate from those on the page Keys.
    <//>`;
}

function KeyList({ rows, asked: { prefix, q, lease, cursor } }) {
  const items = rows.map((row) => ({ ...row, key: `${row.Keys ? "folder" : "key"} ${row.Key}`, id: row.Key }));
  const renderRow = ({ Key, Keys, Size, ModRevision, Lease }) => html`
    <a class="name cut" href=${keysLink(Keys ? { prefix: Key } : { key: Key })}>
      ${(Key.startsWith(prefix) && Key.slice(prefix.length)) || Key}
    </a>
    <span class="quiet">${Keys ? count(Keys, "key") : formatSize(Size)}</span>
    <span class="cut quiet">${!Keys && `revision ${number(ModRevision)}${Lease ? ", with lease" : ""}`}</span>`;
  const empty =
    q || lease || prefix || cursor
      ? html`<${Empty} text=${q ? "No name contains this text." : "There are no such keys."} />`
      : html`<${Empty} text="No keys yet. Write one:" command="etcdctl put greeting hello" />`;
  return html`
    <${List} items=${items} label="Keys" kind="etcd plain" view=${[prefix, q, lease, cursor].join()} renderRow=${renderRow}
      headings=${{ name: "Name", size: "Size", revision: "Last change" }}>
      ${empty}
    <//>`;
}

export function Keys({ params }) {
  const [prefix, q, lease, cursor] = ["prefix", "filter", "lease", "cursor"].map((name) => params.get(name) ?? "");
  const asked = { prefix, q, lease, cursor };
  const query = useEtcd("keys", asked);
  // The previous page remains while the next one loads, so that the search field keeps the focus.
  const shown = useRef(undefined);
  if (query.data || query.error) shown.current = query.data && { ...query.data, asked };
  const renderPage = ({ Rows = [], Total, Revision, Cursor, asked }) => html`
    <${KeysHeadline} ...${asked} total=${Total} revision=${Revision} />
    <${Views} current="keys"><${FilterInput} label="Search names" resets=${{ cursor: "" }} /><//>
    <${KeyList} rows=${Rows} asked=${asked} />
    <${Paging} cursor=${asked.cursor} next=${Cursor} />`;
  return html`<${EtcdPage} query=${{ ...query, data: shown.current }}>${renderPage}<//>`;
}
