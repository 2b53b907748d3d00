/** @file List of intentions, with the actions on them. */
import { cli, confirmAction, shell } from "../../ui/static/actions/confirm.js";
import { path, send, useWatch } from "../../ui/static/core/api.js";
import { count } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";
import { Actions, rule } from "../../ui/static/components/actions.js";
import { List } from "../../ui/static/components/list.js";
import { Empty, Loaded } from "../../ui/static/components/page.js";

const exactTarget = (source, destination) => path`connect/intentions/exact?source=${source}&destination=${destination}`;
const displayName = (name) => (name === "*" ? "All services" : name);

/** Open the form for an intention, or for a new one. */
export function editIntention(old) {
  const names = [
    { name: "SourceName", label: "Source service, or *", required: true },
    { name: "DestinationName", label: "Destination service, or *", required: true },
  ];
  const toStep = ({ SourceName, DestinationName, Action, Description, Meta }) => ({
    command: cli("intention create", shell`-replace -${Action} ${SourceName} ${DestinationName}`),
    run: () => send("PUT", exactTarget(SourceName, DestinationName), { Action, Description, Meta }),
  });
  confirmAction({
    title: old ? `Intention from ${old.key}` : "New intention",
    text: old ? "" : "It replaces an intention with the same source and destination.",
    verb: "Save",
    fields: [
      ...(old ? [] : names),
      { name: "Action", label: "Connections", options: ["allow", "deny"], value: old?.Action ?? "allow" },
      { name: "Description", label: "Description", value: old?.Description },
    ],
    steps: (values) => [toStep({ ...old, ...values })],
  });
}

function deleteIntention({ key, SourceName, DestinationName }) {
  const command = cli("intention delete", shell`${SourceName} ${DestinationName}`);
  confirmAction({
    title: `Delete the intention from ${key}?`,
    text: "A less specific intention or the default policy then applies to these connections.",
    verb: "Delete intention",
    isDestructive: true,
    steps: () => [{ command, run: () => send("DELETE", exactTarget(SourceName, DestinationName)) }],
  });
}

function renderRow(intention) {
  const { SourceName, DestinationName, Action, Permissions, Description } = intention;
  // The form has no fields for HTTP rules, so saving it would remove them.
  const edit = Action ? [{ label: "Edit", run: () => editIntention(intention) }] : [];
  const actions = [...edit, { label: "Delete", run: () => deleteIntention(intention) }];
  const effect =
    { allow: "may connect to", deny: "may not connect to" }[Action] ?? `has ${count(Permissions?.length, "HTTP rule")} for`;
  return html`
    <span class="name cut">
      ${displayName(SourceName)}
      <span class=${Action === "deny" ? "bold" : "quiet"}> ${effect} </span>
      ${displayName(DestinationName)}
    </span>
    <span class="cut quiet">${Description}</span>
    <${Actions} actions=${actions} needs=${[rule("intention", DestinationName)]} />`;
}

export function IntentionList({ intentions, view }) {
  const items = intentions.map((intention) => ({ ...intention, key: `${intention.SourceName} to ${intention.DestinationName}` }));
  return html`
    <${List} items=${items} label="Intentions" kind="plain" view=${view} renderRow=${renderRow}>
      <${Empty} text="There are no intentions to show. Create one:" command=${cli("intention create", "web db")}
        needs="intention:read" />
    <//>`;
}

export default function ServiceIntentions({ name }) {
  const applies = ({ SourceName, DestinationName }) =>
    [SourceName, DestinationName].some((side) => side === name || side === "*");
  return html`
    <${Loaded} query=${useWatch("connect/intentions", { isSecondary: true })} isPart>
      ${(intentions) => html`<${IntentionList} intentions=${intentions.filter(applies)} />`}
    <//>`;
}
