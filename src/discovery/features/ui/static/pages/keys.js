/** @file Keys: search and directories on the left, the value on the right. Opening an address never writes. */
import { cli, shell } from "../actions/confirm.js";
import { exportKeys, listKeyActions } from "../actions/keys.js";
import { Actions, Button, rule } from "../components/actions.js";
import { Changes } from "../components/changes.js";
import { copy } from "../components/dialog.js";
import { Empty, Loaded, useTitle } from "../components/page.js";
import { Parts } from "../components/parts.js";
import { path, read, useLoad } from "../core/api.js";
import { count, listNames, number } from "../core/format.js";
import { html, useMemo, useState } from "../core/html.js";
import { keyLink, link, navigate, useKeys } from "../core/router.js";
import { nameLineEnds } from "../keys/diff.js";
import { Editor, Rollback } from "../keys/editor.js";
import { KeyHeader, Lines } from "../keys/lines.js";
import { isFolder, parentFolder, useEntry, useFolder } from "../keys/requests.js";
import { Tree } from "../keys/tree.js";
import { describeValue } from "../keys/values.js";

/** Return the key or directory of an address. Only the last segment is a verb. */
function parseAddress(segments, params) {
  if (params.has("key")) return { key: params.get("key") };
  const last = segments.at(-1);
  if (last === "edit" && segments.length > 1) return { key: segments.slice(0, -1).join("/") };
  const folders = last === "create" || last === "" ? segments.slice(0, -1) : segments;
  return { key: folders.map((name) => `${name}/`).join(""), isCreating: last === "create" };
}

function LockHolder({ id }) {
  const session = useLoad(id, (signal) => read(path`session/info/${id}`, signal)).data?.[0];
  if (!session) return html`<span>${id ? `Locked by session ${id}` : "No lock"}</span>`;
  return html`
    <a class="link" href=${link("nodes", session.Node, "lock-sessions")}>Locked by ${session.Name || id} on ${session.Node}</a>`;
}

function Value({ entry, onEdit }) {
  const { size, format, text, lines } = useMemo(() => describeValue(entry.Value), [entry.Value]);
  const edit = format === "binary" ? [] : [{ label: "Edit", shortcut: "e", kind: "main", run: onEdit }];
  return html`
    <${KeyHeader} name=${entry.Key}>
      <${Button} label=${format === "binary" ? "Copy Base64" : "Copy"} shortcut="y" run=${() => copy(text ?? entry.Value)} />
      <${Button} label="Export" run=${() => exportKeys(entry.Key)} />
      <${Actions} actions=${[...listKeyActions(entry.Key), ...edit]} needs=${[rule("key", entry.Key)]} />
    <//>
    <div class="details">
      <span>Changed at index ${number(entry.ModifyIndex)}</span>
      <span>${[count(size, "byte"), format, ...nameLineEnds(text ?? "")].join(", ")}</span>
      ${entry.Flags !== "0" && html`<span>Flags ${entry.Flags}</span>`}
      <${LockHolder} id=${entry.Session} />
    </div>
    <${Lines} lines=${lines} />`;
}

function MissingKey({ name, onEdit }) {
  const create = { label: "Create", shortcut: "e", kind: "main", run: onEdit };
  return html`
    <${KeyHeader} name=${name}><${Actions} actions=${[create]} needs=${[rule("key", name)]} /><//>
    <p class="details">This key does not exist.</p>`;
}

function Key({ name }) {
  const query = useEntry(name);
  const [isEditing, setEditing] = useState(false);
  const [version, setVersion] = useState(null);
  const entry = query.data?.[0];
  if (version) return html`<${Rollback} entry=${entry ?? { Key: name }} version=${version} onClose=${() => setVersion(null)} />`;
  if (isEditing) return html`<${Editor} entry=${entry ?? { Key: name }} onClose=${() => setEditing(false)} />`;
  return html`
    <${Loaded} query=${query}>
      ${() => html`<${entry ? Value : MissingKey} name=${name} entry=${entry} onEdit=${() => setEditing(true)} />`}
    <//>
    ${query.data !== undefined && html`<${Parts} slot="key-part" name=${name} entry=${entry} onRollBack=${setVersion} />`}`;
}

function Folder({ name, listing }) {
  const children = (listing.data ?? []).filter((key) => key !== name);
  const folders = children.filter(isFolder).length;
  const totals = [folders && count(folders, "folder"), children.length > folders && count(children.length - folders, "key")];
  const create = {
    label: "New key",
    shortcut: "n",
    kind: "main",
    run: () => navigate(link("kv", ...`${name}create`.split("/"))),
  };
  const command = cli("kv put", shell`${`${name}greeting`} hello`);
  const content = children.length
    ? html`
      <p class="details">This folder contains ${listNames(totals.filter(Boolean))}.</p>
      <h2 class="recent">What changed</h2>
      <div class="recent scroll" tabindex="0"><${Changes} filter=${path`kind=key&prefix=${name}`} /></div>`
    : html`<${Empty} text="There are no keys to show. To write one:" command=${command} needs="key:read" />`;
  return html`
    <${KeyHeader} name=${name}>
      <${Button} label="Export" run=${() => exportKeys(name)} />
      ${name && listing.data && html`<${Actions} actions=${listKeyActions(name)} needs=${[rule("key", name)]} />`}
      <${Actions} actions=${[create]} needs=${[]} />
    <//>
    ${listing.data !== undefined && content}`;
}

export default function Keys({ segments, params }) {
  const { key, isCreating } = parseAddress(segments, params);
  const folder = isFolder(key) ? key : parentFolder(key);
  const listing = useFolder(folder);
  useTitle(key || "Keys");
  useKeys({ Escape: key && (() => navigate(keyLink(parentFolder(key)))) });

  function renderContent() {
    if (isCreating) return html`<${Editor} entry=${{ Key: folder }} onClose=${(name) => navigate(keyLink(name ?? folder))} />`;
    return isFolder(key) ? html`<${Folder} name=${key} listing=${listing} />` : html`<${Key} name=${key} />`;
  }
  return html`
    <div class="keys ${isCreating || !isFolder(key) ? "has-value" : ""}">
      <${Tree} folder=${folder} current=${key} listing=${listing} params=${params} />
      <section class="value" key=${key}>${renderContent()}</section>
    </div>`;
}
