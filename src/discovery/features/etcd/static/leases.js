/** @file Leases, with their remaining time and their keys. */
import { List } from "../../ui/static/components/list.js";
import { Empty, Headline } from "../../ui/static/components/page.js";
import { count } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";
import { EtcdPage, formatSeconds, keysLink, Paging, useEtcd, Views } from "./shared.js";

/** Clients renew a lease between two reads, so the time is that of the last read and does not count down. */
const describeTime = ({ Remaining = 0, TTL }) => `${formatSeconds(Remaining)} of ${formatSeconds(TTL)} left`;

const renderRow = (lease) => html`
  <a class="name cut" href=${keysLink({ lease: lease.ID })}><code>${lease.ID}</code></a>
  <span class="quiet">${lease.Keys ? count(lease.Keys, "key") : "no keys"}</span>
  <span class="cut quiet">${describeTime(lease)}</span>`;

export function Leases({ params }) {
  const cursor = params.get("cursor");
  const renderPage = ({ Rows = [], Total, Cursor }) => html`
    <${Headline} title="etcd's leases" bold="etcd" text=" has ${Total ? count(Total, "lease") : "no leases"}.">
      A lease that is not renewed in time ends, and its keys are deleted.
    <//>
    <${Views} current="leases" />
    <${List} items=${Rows.map((row) => ({ ...row, key: row.ID }))} label="Leases" kind="etcd plain" view=${cursor}
      renderRow=${renderRow}
      headings=${{ name: "Lease", total: "Keys", time: "Time" }}>
      <${Empty} text="Create one that lasts a minute:" command="etcdctl lease grant 60" />
    <//>
    <${Paging} cursor=${cursor} next=${Cursor} />`;
  return html`<${EtcdPage} query=${useEtcd("leases", { cursor })}>${renderPage}<//>`;
}
