/** @file List of intentions, with the actions on them. */
import { cli, confirmAction, requireUnchanged, shell } from "../../ui/static/actions/confirm.js";
import { read, send, useLoad, useWatch } from "../../ui/static/core/api.js";
import { count } from "../../ui/static/core/format.js";
import { html, loadStyle } from "../../ui/static/core/html.js";
import { Actions, rule } from "../../ui/static/components/actions.js";
import { List } from "../../ui/static/components/list.js";
import { Empty, Loaded } from "../../ui/static/components/page.js";
import { describeRule } from "./http-rules.js";
import {
  describeLostIds,
  findIntention,
  fullDestination,
  fullSource,
  listSiblings,
  needsEntry,
  removeIntention,
} from "./intention-writes.js";

await loadStyle(import.meta.resolve("./intentions.css"));

const displayName = (name) => (name === "*" ? "All services" : name);

function describeOrigin({ SourcePeer, SourceSamenessGroup }) {
  return SourcePeer ? ` of peer ${SourcePeer}` : SourceSamenessGroup ? ` of sameness group ${SourceSamenessGroup}` : "";
}

/** Open the form for a new intention. `names` may have `SourceName` and `DestinationName`. */
export const createIntention = async (names) => (await import("./intention-form.js")).openIntention("New intention", names);

async function editIntention({ key, intention }) {
  (await import("./intention-form.js")).openIntention(`Intention from ${key}`, intention, intention);
}

async function deleteIntention({ key, intention }) {
  const names = shell`${fullSource(intention)} ${fullDestination(intention)}`;
  const command = needsEntry(intention) ? "" : cli("intention delete", names);
  const siblings = needsEntry(intention) ? listSiblings(await send("GET", "connect/intentions"), intention) : [];
  const remark = describeLostIds(siblings.filter((other) => other.ID !== intention.ID));
  confirmAction({
    title: `Delete the intention from ${key}?`,
    text: `A less specific intention or the default policy then applies to these connections. ${remark}`.trim(),
    items: intention.Permissions?.map(describeRule),
    verb: "Delete intention",
    isDestructive: true,
    async check() {
      const stored = findIntention(await send("GET", "connect/intentions"), intention);
      const toText = ({ Action, Permissions, Description }) => JSON.stringify([Action, Permissions, Description]);
      requireUnchanged(!stored || toText(stored) === toText(intention), "this intention has");
    },
    steps: () => [{ command, run: () => removeIntention(intention) }],
  });
}

function renderRow(item) {
  const { DestinationName, Action, Permissions, Description } = item.intention;
  const actions = [
    { label: "Edit", run: () => editIntention(item) },
    { label: "Delete", run: () => deleteIntention(item) },
  ];
  const decision = { allow: "Allow", deny: "Deny" }[Action] ?? count(Permissions?.length, "HTTP rule");
  const [source, destination] = [fullSource, fullDestination].map((side) => displayName(side(item.intention)));
  const remark = [Description, ...(Permissions?.map(describeRule) ?? [])].filter(Boolean);
  return html`
    <span class="name cut" title=${item.key}>${source + describeOrigin(item.intention)}</span>
    <span class="decision ${Action === "deny" ? "critical" : ""}">${decision}</span>
    <span class="cut" title=${item.key}>${destination}</span>
    <span class="remark cut quiet" title=${remark.join("\n")}>${remark.join("; ")}</span>
    <${Actions} actions=${actions} needs=${[rule("intention", DestinationName)]} />`;
}

/** Sentence about connections that no intention matches. */
export function DefaultPolicy() {
  const { data } = useLoad("permissions", (signal) => read("internal/ui/permissions", signal));
  const verb = data ? html`<b>${data.ConnectsByDefault ? "allows" : "denies"}</b> the connection` : "decides";
  return html`Without a match, the default policy ${verb}.`;
}

export function IntentionList({ intentions, view }) {
  const items = intentions.map((intention) => ({
    intention,
    key: `${fullSource(intention)}${describeOrigin(intention)} to ${fullDestination(intention)}`,
  }));
  return html`
    <${List} items=${items} label="Intentions" kind="intention" view=${view} renderRow=${renderRow}
      headings=${{ name: "Source", decision: "Decision", destination: "Destination", remark: "Description and rules" }}>
      <${Empty} text="There are no intentions to show. Create one:" command=${cli("intention create", "web db")}
        needs="intention:read" />
    <//>`;
}

export default function ServiceIntentions({ name }) {
  const applies = ({ SourceName, DestinationName }) =>
    [SourceName, DestinationName].some((side) => side === name || side === "*");
  return html`
    <p class="off quiet">The first intention that matches applies. <${DefaultPolicy} /></p>
    <${Loaded} query=${useWatch("connect/intentions", { isSecondary: true })} isPart>
      ${(intentions) => html`<${IntentionList} intentions=${intentions.filter(applies)} />`}
    <//>`;
}
