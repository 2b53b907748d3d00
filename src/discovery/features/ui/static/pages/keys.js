/** @file Keys: search and directories on the left, the value on the right. Opening an address never writes. */
import { cli, shell } from "../actions/confirm.js";
import { deleteKeys, exportKeys, listKeyActions } from "../actions/keys.js";
import { Actions, Button, rule, useReadOnlyReason } from "../components/actions.js";
import { Changes } from "../components/changes.js";
import { attempt, copy } from "../components/dialog.js";
import { Empty, Loaded, useTitle } from "../components/page.js";
import { Parts } from "../components/parts.js";
import { isRefusal, path, read, useLoad, usePoll } from "../core/api.js";
import { count, listNames, number } from "../core/format.js";
import { html, useMemo, useState } from "../core/html.js";
import { keyLink, link, navigate, unsavedPage, useKeys } from "../core/router.js";
import { nameLineEnds } from "../keys/diff.js";
import { Editor, Rollback } from "../keys/editor.js";
import { KeyHeader, Lines } from "../keys/lines.js";
import { isFolder, parentFolder, readEntries, useEntry, useFolder } from "../keys/requests.js";
import { Tree } from "../keys/tree.js";
import { describeValue } from "../keys/values.js";

/** Return the key or directory of an address. Only the last segment is a verb. */
function parseAddress(segments, params) {
  if (params.has("key")) return { key: params.get("key"), isTree: isFolder(params.get("key")) };
  const last = segments.at(-1);
  if (last === "edit" && segments.length > 1) return { key: segments.slice(0, -1).join("/") };
  const folders = last === "create" || last === "" ? segments.slice(0, -1) : segments;
  return { key: folders.map((name) => `${name}/`).join(""), isTree: true, isCreating: last === "create" };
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
      <${Button} label="Export" run=${() => exportKeys(entry.Key, false)} />
      <${Actions} actions=${[...listKeyActions(entry.Key, false), ...edit]} needs=${[rule("key", entry.Key)]} />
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
  if (isRefusal(query.error)) return html`<${Loaded} query=${query} />`;
  if (version) return html`<${Rollback} entry=${entry ?? { Key: name }} version=${version} onClose=${() => setVersion(null)} />`;
  if (isEditing) return html`<${Editor} entry=${entry ?? { Key: name }} onClose=${() => setEditing(false)} />`;
  return html`
    <${Loaded} query=${query}>
      ${() => html`<${entry ? Value : MissingKey} name=${name} entry=${entry} onEdit=${() => setEditing(true)} />`}
    <//>
    ${query.data !== undefined && html`<${Parts} slot="key-part" name=${name} entry=${entry} onRollBack=${setVersion} />`}`;
}

/** The value of a key that has the name of its directory. Many tools create such keys without a value. */
function OwnValue({ name }) {
  const value = usePoll(name, () => readEntries(name, false)).data?.[0]?.Value;
  const lines = useMemo(() => value && describeValue(value).lines, [value]);
  if (!value) return null;
  return html`
    <p>This name is also a key, with the following value. <a class="link" href=${keyLink(name, true)}>Open the key</a></p>
    <${Lines} lines=${lines} />`;
}

function Folder({ name, listing }) {
  const isKey = listing.data?.includes(name);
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
    : html`<${Empty} text="There are no keys ${isKey ? "below it" : "to show"}. To write one:" command=${command}
        needs="key:read" />`;
  return html`
    <${KeyHeader} name=${name}>
      <${Button} label="Export" run=${() => exportKeys(name, true)} />
      ${name && listing.data && html`<${Actions} actions=${listKeyActions(name, true)} needs=${[rule("key", name)]} />`}
      <${Actions} actions=${[create]} resource="key" />
    <//>
    ${isKey && html`<${OwnValue} name=${name} />`}
    ${listing.data !== undefined && content}
    ${listing.data !== undefined && html`<${Parts} slot="folder-part" name=${name} />`}`;
}

export default function Keys({ segments, params }) {
  const { key, isTree, isCreating } = parseAddress(segments, params);
  const folder = isFolder(key) ? key : parentFolder(key);
  const listing = useFolder(folder);
  const [cursor, setCursor] = useState(undefined);
  // The row that leads to the parent directory stands for nothing that could be deleted here.
  const doomed = cursor ? !cursor.isParent && [cursor.key, cursor.isTree] : key && [key, isTree];
  const mayDelete = !useReadOnlyReason() && doomed && !isCreating;
  useTitle(key || "Keys");
  useKeys({
    Escape: key && (() => navigate(keyLink(parentFolder(key)))),
    Delete: mayDelete && (() => unsavedPage.value || attempt(() => deleteKeys(doomed[0], Boolean(doomed[1])))),
  });

  function renderContent() {
    const close = (name) => navigate(keyLink(name ?? folder));
    if (isCreating) return html`<${Editor} entry=${{ Key: folder }} isNew onClose=${close} />`;
    return isTree ? html`<${Folder} name=${key} listing=${listing} />` : html`<${Key} name=${key} />`;
  }
  return html`
    <div class="keys ${isCreating || !isTree ? "has-value" : ""}">
      <${Tree} folder=${folder} current=${key} listing=${listing} params=${params} onCursor=${setCursor} />
      <section class="value" key=${key}>${renderContent()}</section>
    </div>`;
}
