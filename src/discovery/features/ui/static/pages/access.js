/** @file Access: tokens, policies and roles. */
import { deleteObject } from "../actions/access.js";
import { Actions, rule, useMissingRule } from "../components/actions.js";
import { List } from "../components/list.js";
import { Columns, Empty, Facts, FilterInput, Headline, Loaded, loginOr, Tabs } from "../components/page.js";
import { path, read, useLoad, useWatch } from "../core/api.js";
import { filterRows } from "../core/filter.js";
import { capitalize, count } from "../core/format.js";
import { listGrants } from "../core/grants.js";
import { agent, html } from "../core/html.js";
import { link } from "../core/router.js";
import { editObject } from "../forms/access.js";

const KINDS = { tokens: "token", policies: "policy", roles: "role" };
const TABS = Object.keys(KINDS).map((id) => ({ id, label: capitalize(id) }));

const formatExpiry = (time, timeStyle) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle });

function toRow(object) {
  const key = object.AccessorID ?? object.ID;
  const grants = listGrants(object).flatMap(({ texts }) => texts);
  return {
    key,
    name: object.Name || object.Description || key,
    expiry: object.ExpirationTime && formatExpiry(object.ExpirationTime, "short"),
    remark: grants.join(", ") || (object.Name ? object.Description : ""),
    object,
  };
}

const listFacts = (object) => [
  ["Name", object.Name],
  ["Description", object.Description],
  [object.AccessorID ? "Accessor" : "ID", html`<code>${object.AccessorID ?? object.ID}</code>`],
  ...listGrants(object).map(({ label, texts }) => [label, texts.length > 0 && texts.map((text) => html`<div>${text}</div>`)]),
  ["Auth method", object.AuthMethod],
  ["Datacenters", object.Local ? "Only this one" : object.Datacenters?.join(", ")],
  ["Expires", object.ExpirationTime && formatExpiry(object.ExpirationTime, "long")],
  ["Rules", object.Rules && html`<pre>${object.Rules}</pre>`],
];

function Details({ kind, row: { key, name, object } }) {
  // The list of policies omits their rules.
  const query = useLoad(`${key} ${object.ModifyIndex}`, (signal) =>
    kind === "policy" ? read(path`acl/policy/${key}`, signal) : object,
  );
  const actions = [
    { label: "Edit", shortcut: "e", run: () => editObject(kind, key) },
    { label: "Delete", shortcut: "Delete", run: () => deleteObject(kind, object, name) },
  ];
  return html`
    <${Loaded} query=${query} isPart>${(details) => html`<${Facts} facts=${listFacts(details ?? object)} />`}<//>
    <${Actions} actions=${actions} needs=${[rule("acl")]} />`;
}

function AccessView({ tab, id, rows, filter }) {
  const kind = KINDS[tab];
  const opened = rows.find((row) => row.key === id);
  const items = filterRows(
    rows.map((row) => ({ ...row, texts: [row.name, row.remark, row.key] })),
    filter,
  );
  const create = { label: `New ${kind}`, shortcut: "n", kind: "main", run: () => editObject(kind) };
  const side = opened
    ? html`<${Details} kind=${kind} row=${opened} />`
    : html`<p class="quiet">Open a ${kind} to see it here.</p>`;
  const hasExpiry = rows.some((row) => row.expiry);
  const headings = {
    name: capitalize(kind),
    grants: kind === "policy" ? "Description" : "Permissions",
    ...(hasExpiry && { expiry: "Expires" }),
    id: "ID",
  };
  const renderRow = ({ key, name, remark, expiry }) => html`
    <a class="name cut" href=${link("acls", tab, key) + location.search} aria-current=${key === id && "page"}>${name}</a>
    <span class="cut quiet">${remark}</span>
    ${hasExpiry && html`<span class="cut quiet">${expiry && html`<span class="hidden">expires </span>${expiry}`}</span>`}
    <code class="cut quiet">${name !== key && key}</code>`;
  return html`
    <${Headline} title="Access" text="This datacenter has ${count(rows.length, kind, tab)}."
      actions=${html`<${Actions} actions=${[create]} needs=${[rule("acl")]} />`}>
      A token has the permissions of its policies, roles and identities.
    <//>
    <${Columns} sideTitle="Details" side=${side} opensFor=${id}>
      <${Tabs} tabs=${TABS} current=${tab} href=${(other) => link("acls", other)}>
        <${FilterInput} label="Filter by name or policy" />
      <//>
      <${List} items=${items} label=${tab} kind="plain" view=${filter} renderRow=${renderRow} headings=${headings}>
        <${Empty} text="There are no ${tab} to show." />
      <//>
    <//>`;
}

export default function Access({ segments: [requested, id], params }) {
  const tab = Object.hasOwn(KINDS, requested) ? requested : "tokens";
  const missing = useMissingRule([rule("acl", "", "read")]);
  const query = useWatch(agent.hasAcls && missing === "" ? `acl/${tab}` : "");
  if (!agent.hasAcls) return html`<${Headline} title="Access" text="ACLs are disabled.">Set acl.enabled to enable them.<//>`;
  const refusal = loginOr(`the ${tab}`, { text: `This page needs ${missing}.` });
  if (missing) return html`<${Headline} title="Access" ...${refusal} /><${Empty} needs=${missing} />`;
  const filter = params.get("filter");
  const toRows = (objects) => objects.map(toRow).sort((a, b) => a.name.localeCompare(b.name));
  return html`
    <${Loaded} query=${query}>
      ${(objects) => html`<${AccessView} tab=${tab} id=${id} rows=${toRows(objects)} filter=${filter} />`}
    <//>`;
}
