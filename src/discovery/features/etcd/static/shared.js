/** @file Requests, addresses and parts that the pages of etcd share. */
import { ErrorNotice, Headline, Loaded, Tabs } from "../../ui/static/components/page.js";
import { Off } from "../../ui/static/components/parts.js";
import { read, useLoad } from "../../ui/static/core/api.js";
import { count, duration } from "../../ui/static/core/format.js";
import { agent, html } from "../../ui/static/core/html.js";
import { link, withParams } from "../../ui/static/core/router.js";

const POLL_MS = 5000;
const TYPING_MS = 200;
const MAX_PARENTS = 6;
const TABS = [
  { id: "keys", label: "Keys" },
  { id: "leases", label: "Leases" },
];

/** Poll an endpoint. A search looks at all keys below its prefix, so it waits for a pause in typing and is not repeated. */
export function useEtcd(endpoint, params) {
  const target = `internal/etcd/${endpoint}?${new URLSearchParams(Object.entries(params).filter(([, value]) => value))}`;
  async function load(signal) {
    if (params.q) await new Promise((resolve) => setTimeout(resolve, TYPING_MS));
    return read(target, signal);
  }
  return useLoad(target, load, params.q || params.lease ? 0 : POLL_MS);
}

export const keysLink = (params) => withParams(params, link("etcd", "keys"));

/** Return label and address of the directories above a key or directory. */
export function listParents(key) {
  const names = key.match(/[^/]*\/(?=.)/gs) ?? [];
  const folders = names.map((name, last) => [name.slice(0, -1), keysLink({ prefix: names.slice(0, last + 1).join("") })]);
  return [["etcd", keysLink({})], ...folders.filter(([label]) => label).slice(-MAX_PARENTS)];
}

/** Return "42 s" or "5 min". Short times are exact, because most leases last less than two minutes. */
export const formatSeconds = (seconds) => (seconds < 120 ? `${seconds} s` : duration(seconds * 1000));

export const formatSize = (size = 0) => count(size, "byte");

/** Like `Loaded`, with one line instead of the page if etcd's API is off. */
export function EtcdPage({ query, children: renderData }) {
  const off = html`
    <${Headline} title="etcd" text="etcd's API is off." />
    <${Off} text="Enable it on the servers with" setting="etcd { enabled = true }" />`;
  // The servers do not tell such a token whether the API is on.
  if (query.error?.status === 403 && agent.hasAcls) {
    return html`
      <${Headline} title="etcd" text="This page needs acl:write." />
      <${Off} text="It also needs etcd's API, which is off unless the servers have" setting="etcd { enabled = true }" />
      <${ErrorNotice} query=${{ ...query, data: undefined }} />`;
  }
  return html`<${Loaded} query=${query}>${(data) => (data.Enabled ? renderData(data) : off)}<//>`;
}

export const Views = ({ current, children }) =>
  html`<${Tabs} tabs=${TABS} current=${current} href=${(id) => link("etcd", id)}>${children}<//>`;

/** Links to the first and the next page. `cursor` starts the current page, and `next` the one after it. */
export function Paging({ cursor, next }) {
  if (!cursor && !next) return null;
  return html`
    <nav class="paging" aria-label="Pages">
      ${cursor && html`<a class="link" href=${withParams({ cursor: "" })}>First page</a>`}
      ${next && html`<a class="link end" href=${withParams({ cursor: next })}>Next page</a>`}
    </nav>`;
}
