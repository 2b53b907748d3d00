/** @file Pages of one config entry, and of a new one. */
import { confirmAction, requireUnchanged } from "../../../ui/static/actions/confirm.js";
import { Actions, Button } from "../../../ui/static/components/actions.js";
import { copy } from "../../../ui/static/components/dialog.js";
import { Headline, Loaded, Shape } from "../../../ui/static/components/page.js";
import { path, usePoll } from "../../../ui/static/core/api.js";
import { html, useState } from "../../../ui/static/core/html.js";
import { confirmDiscard, link, navigate, setParams, unsavedPage } from "../../../ui/static/core/router.js";
import { Lines } from "../../../ui/static/keys/lines.js";
import { EntryEditor } from "./editor.js";
import { describeKind, KINDS, writeExample, writeRule } from "./kinds.js";
import { checkDeletion, deleteCommand, deleteEntry, entryLink, readEntry } from "./requests.js";

const listParents = () => [["Configuration", link("config")]];

async function confirmDeletion(entry) {
  const change = await checkDeletion(entry);
  async function run() {
    requireUnchanged(change.stored.text === entry.text && (await deleteEntry(change)), "this entry has");
  }
  confirmAction({
    title: `Delete the ${entry.Kind} ${entry.Name}?`,
    text:
      entry.Kind === "service-intentions" ? "This deletes all intentions of the destination." : "The other entries stay valid.",
    verb: "Delete entry",
    isDestructive: true,
    steps: () => [{ command: deleteCommand(change), run }],
    onDone: () => navigate(link("config")),
  });
}

const PROBLEMS = { Accepted: "Not accepted", Bound: "Not bound", Conflicted: "Conflict", ResolvedRefs: "Missing certificate" };

/** A condition of a gateway or route that does not hold. The servers compute it, so it is not a part of the text. */
function Problem({ condition: { Type, Reason, Message, Resource } }) {
  const place = [Resource?.Name && `gateway ${Resource.Name}`, Resource?.SectionName && `listener ${Resource.SectionName}`];
  const title = [PROBLEMS[Type] ?? Reason, ...place].filter(Boolean).join(", ");
  return html`<div class="notice"><${Shape} state="critical" /><p><b>${title}:</b> ${Message}</p></div>`;
}

function EntryView({ entry, reload }) {
  const { Kind, Name, text } = entry;
  const [isEditing, setEditing] = useState(false);
  const actions = [
    { label: "Delete", shortcut: "Delete", run: () => confirmDeletion(entry) },
    { label: "Edit", shortcut: "e", kind: "main", run: () => setEditing(true) },
  ];
  const buttons = html`
    <div class="actions">
      <${Button} label="Copy" shortcut="y" run=${() => copy(text)} />
      <${Actions} actions=${actions} needs=${[writeRule(entry)]} />
    </div>`;
  function close(saved) {
    setEditing(false);
    reload();
    if (saved && entryLink(saved) !== entryLink(entry)) navigate(entryLink(saved));
  }
  const lines = text.split("\n").map((line, position) => ({ label: position + 1, text: line }));
  return html`
    <${Headline} title="${Kind} ${Name}" bold=${Name} text=${text ? `: ${Kind}` : ` has no ${Kind} to show.`}
      parents=${listParents()} actions=${text && !isEditing && buttons}>
      ${KINDS.has(Kind) && describeKind(Kind)}
      ${Kind.startsWith("service-") && Name !== "*" && html` <a href=${link("services", Name, "routing")}>Open its routing</a>`}
    <//>
    <section class="value entry" aria-label="Entry">
      ${entry.problems.map((condition) => html`<${Problem} condition=${condition} />`)}
      ${isEditing ? html`<${EntryEditor} entry=${entry} onClose=${close} />` : text && html`<${Lines} lines=${lines} />`}
    </section>`;
}

export function Entry({ kind: Kind, name: Name }) {
  const query = usePoll(path`${Kind}/${Name}`, (signal) => readEntry({ Kind, Name }, { params: { stale: "" }, signal }));
  return html`
    <${Loaded} query=${query}>
      ${(stored) => html`<${EntryView} entry=${{ Kind, Name, ...stored }} reload=${query.reload} />`}
    <//>`;
}

export function NewEntry({ params }) {
  const kind = KINDS.has(params.get("kind")) ? params.get("kind") : "service-defaults";
  function select({ target }) {
    if (confirmDiscard()) {
      unsavedPage.set("");
      setParams({ kind: target.value });
    } else {
      target.value = kind;
    }
  }
  const choice = html`
    <label class="field">
      Example for
      <select value=${kind} onChange=${select}>${[...KINDS.keys()].map((name) => html`<option>${name}</option>`)}</select>
    </label>`;
  return html`
    <${Headline} title="New entry" text="New ${kind}" parents=${listParents()} actions=${choice}>${describeKind(kind)}<//>
    <section class="value entry" aria-label="Entry">
      <${EntryEditor} key=${kind} example=${writeExample(kind, params.get("name") ?? "web")}
        onClose=${(saved) => navigate(saved ? entryLink(saved) : link("config"))} />
    </section>`;
}
