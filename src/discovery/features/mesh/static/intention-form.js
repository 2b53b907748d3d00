/** @file Form for an intention. */
import { rule, useMissingRule } from "../../ui/static/components/actions.js";
import { path, read, useLoad } from "../../ui/static/core/api.js";
import { html } from "../../ui/static/core/html.js";
import { fitsInPath } from "../../ui/static/core/router.js";
import { bindFields, Choice, Items, Text } from "../../ui/static/forms/fields.js";
import { openForm } from "../../ui/static/forms/form.js";
import { NameInput } from "../../ui/static/forms/name-input.js";
import { BLANK_RULE, describeRule, HttpRules, toPermission, toRuleDraft } from "./http-rules.js";
import { listMeta, prepareIntention } from "./intention-writes.js";

const MODES = { allow: "Allow all", deny: "Deny all", rules: "Decide by HTTP rules" };
const HTTP_PROTOCOLS = ["http", "http2", "grpc"];
const WILDCARD = ["*"];

function ProtocolHint({ service }) {
  const isName = service && service !== "*" && fitsInPath(service);
  const missing = useMissingRule(isName ? [rule("service", service, "read")] : []);
  const target = isName && missing === "" ? path`discovery-chain/${service}` : "";
  const protocol = useLoad(target, (signal) => read(target, signal)).data?.Chain.Protocol;
  const text = html`
    <span class="warning">The protocol of ${service} is ${protocol}, so it cannot have HTTP rules.</span>
    ${" "}First set <code>Protocol = "http"</code> in its <code>service-defaults</code> entry.`;
  return html`
    <div role="status">
      ${service === "*" && html`<p class="warning">HTTP rules need a single destination service.</p>`}
      ${protocol && !HTTP_PROTOCOLS.includes(protocol) && html`<p>${text}</p>`}
    </div>`;
}

function renderMeta(pair, onChange) {
  const bind = bindFields(pair, onChange);
  return html`
    <${Text} label="Key" hidesLabel required ...${bind("key")} />
    <${Text} label="Value" hidesLabel ...${bind("text")} />`;
}

function IntentionFields({ draft, onChange, isNew }) {
  const bind = bindFields(draft, onChange);
  const names = html`
    <div class="inputs">
      <${NameInput} kind="service" label="Source service, or *" extra=${WILDCARD} required ...${bind("SourceName")} />
      <${NameInput} kind="service" label="Destination service, or *" extra=${WILDCARD} required ...${bind("DestinationName")} />
    </div>`;
  return html`
    ${isNew && names}
    <div class="inputs">
      <${Choice} label="Connections" options=${MODES} ...${bind("mode")} />
      <${Text} label="Description" ...${bind("Description")} />
    </div>
    ${draft.mode === "rules" && html`<${ProtocolHint} service=${draft.DestinationName} /><${HttpRules} ...${bind("rules")} />`}
    <${Items} label="Metadata" noun="metadata" blank=${{ key: "", text: "" }} ...${bind("meta")}>${renderMeta}<//>`;
}

const toDraft = ({ SourceName = "", DestinationName = "", Action, Permissions, Description = "", Meta = {} }) => ({
  SourceName,
  DestinationName,
  Description,
  mode: Permissions ? "rules" : (Action ?? "allow"),
  rules: Permissions?.map(toRuleDraft) ?? [BLANK_RULE],
  meta: Object.entries(Meta).map(([key, text]) => ({ key, text })),
});

/** `decision` is one field, so that a concurrent change cannot leave both an action and rules. */
function toFields({ SourceName, DestinationName, Description, mode, rules, meta }) {
  const Meta = Object.fromEntries(meta.map(({ key, text }) => [key, text]));
  if (Object.keys(Meta).length < meta.length) throw new Error("The metadata has a key twice. Remove one of them.");
  if (!SourceName.trim() || !DestinationName.trim()) throw new Error("Enter a source and a destination.");
  if (mode === "rules" && !rules.length) throw new Error("There is no HTTP rule. Add one, or allow or deny all connections.");
  const decision =
    mode === "rules" ? { Action: "", Permissions: rules.map(toPermission) } : { Action: mode, Permissions: undefined };
  // A name with a stray space would match no service, and the intention would have no effect.
  return { SourceName: SourceName.trim(), DestinationName: DestinationName.trim(), Description, Meta, decision };
}

const describe = ({ SourceName, DestinationName, Action, Permissions, Description, Meta }) => [
  `From ${SourceName} to ${DestinationName}`,
  ...(Permissions?.map(describeRule) ?? [`${Action} all connections`]),
  ...(Description ? [`Description: ${Description}`] : []),
  ...listMeta(Meta).map((pair) => `Metadata: ${pair}`),
];

/** Open the form with the values of `initial`. Without `original`, it creates an intention. */
export function openIntention(title, initial, original) {
  function prepare({ decision, ...fields }) {
    return prepareIntention(original ?? fields, { ...fields, ...decision }, !original);
  }
  openForm({ title, noun: "intention", original, draft: toDraft(initial), Fields: IntentionFields, toFields, prepare, describe });
}
