/** @file Forms for tokens, policies and roles. */
import { CloseButton, Code, Dialog, openDialog } from "../components/dialog.js";
import { path, read, send, useLoad } from "../core/api.js";
import { unique } from "../core/format.js";
import { listGrants } from "../core/grants.js";
import { html } from "../core/html.js";
import { route } from "../core/router.js";
import { LINE_END, restoreLineEnds } from "../keys/diff.js";
import { bindFields, Checkbox, Choice, Items, Text } from "./fields.js";
import { openForm } from "./form.js";
import { NameInput } from "./name-input.js";

const RULES_EXAMPLE = 'key_prefix "app/" {\n  policy = "read"\n}';

const Name = (props) => html`<${NameInput} required hidesLabel ...${props} />`;

const Datacenters = (props) => html`
  <${Items} label="Valid in" noun="datacenter" blank="" empty="All datacenters" ...${props}>
    ${(value, onChange) => html`<${Name} kind="datacenter" label="Datacenter" value=${value} onChange=${onChange} />`}
  <//>`;

/** Policies or roles. A link whose name is edited loses its ID, which would have priority. */
const Links = ({ noun, ...props }) => html`
  <${Items} noun=${noun} blank=${{ Name: "" }} ...${props}>
    ${(link, onChange) => html`
      <${Name} kind=${noun} label="Name of the ${noun}" value=${link.Name} onChange=${(name) => onChange({ Name: name })} />`}
  <//>`;

function renderNodeIdentity(identity, onChange) {
  const bind = bindFields(identity, onChange);
  return html`
    <${Name} kind="node" label="Node" ...${bind("NodeName")} />
    <${Name} kind="datacenter" label="Datacenter" ...${bind("Datacenter")} />`;
}

function TemplatedPolicy({ policy, onChange, templates }) {
  const { TemplateName, TemplateVariables } = policy;
  const options = Object.fromEntries([...Object.keys(templates), TemplateName].map((name) => [name, name]));
  const choose = (name) =>
    onChange({ ...policy, TemplateName: name, TemplateVariables: templates[name]?.Schema ? TemplateVariables : undefined });
  const variable = { value: TemplateVariables?.name, onChange: (name) => onChange({ ...policy, TemplateVariables: { name } }) };
  const kind = TemplateName === "builtin/node" ? "node" : "service";
  return html`
    <${Choice} label="Template" hidesLabel options=${options} value=${TemplateName} onChange=${choose} />
    ${templates[TemplateName]?.Schema && html`<${Name} kind=${kind} label="Name for the template" ...${variable} />`}
    <${Datacenters} ...${bindFields(policy, onChange)("Datacenters")} />`;
}

/** Identities and templated policies, which both tokens and roles have. */
function Identities({ bind, isLocal }) {
  const { data: templates = {} } = useLoad("templates", (signal) => read("acl/templated-policies", signal));
  function renderService(identity, onChange) {
    const bindIdentity = bindFields(identity, onChange);
    return html`
      <${Name} kind="service" label="Service" ...${bindIdentity("ServiceName")} />
      ${(!isLocal || identity.Datacenters?.length > 0) && html`<${Datacenters} ...${bindIdentity("Datacenters")} />`}`;
  }
  return html`
    <${Items} label="Service identities" noun="service identity" blank=${{}} ...${bind("ServiceIdentities")}>${renderService}<//>
    <${Items} label="Node identities" noun="node identity" blank=${{ Datacenter: route.value.datacenter }}
      ...${bind("NodeIdentities")}>${renderNodeIdentity}<//>
    <${Items} label="Templated policies" noun="templated policy" blank=${{ TemplateName: "builtin/service" }}
      ...${bind("TemplatedPolicies")}>
      ${(policy, onChange) => html`<${TemplatedPolicy} policy=${policy} onChange=${onChange} templates=${templates} />`}
    <//>`;
}

function TokenFields({ draft, onChange, isNew }) {
  const bind = bindFields(draft, onChange);
  const lifetime = html`
    <${Text} label="Expires after" placeholder="Never. Or a duration, such as 1h30m or 90d" pattern="([0-9.]+[dhms])+"
      title="A duration, such as 1h30m or 90d." ...${bind("ExpirationTTL")} />
    <${Checkbox} label="Local: valid only in ${route.value.datacenter}" ...${bind("Local")} />`;
  return html`
    <div class="inputs">
      <${Text} label="Description" ...${bind("Description")} />
      <${Text} label="Name" placeholder="Optional" ...${bind("Name")} />
    </div>
    <${Links} label="Policies" noun="policy" ...${bind("Policies")} />
    <${Links} label="Roles" noun="role" ...${bind("Roles")} />
    <${Identities} bind=${bind} isLocal=${draft.Local} />
    ${isNew ? lifetime : html`<p class="quiet">You cannot change when a token expires or whether it is local.</p>`}`;
}

const NameAndDescription = ({ bind }) => html`
  <div class="inputs">
    <${Text} label="Name" required ...${bind("Name")} />
    <${Text} label="Description" ...${bind("Description")} />
  </div>`;

function RoleFields({ draft, onChange }) {
  const bind = bindFields(draft, onChange);
  return html`
    <${NameAndDescription} bind=${bind} />
    <${Links} label="Policies" noun="policy" ...${bind("Policies")} />
    <${Identities} bind=${bind} />`;
}

function PolicyFields({ draft, onChange }) {
  const bind = bindFields(draft, onChange);
  return html`
    <${NameAndDescription} bind=${bind} />
    <${Text} label="Rules" isLong placeholder=${RULES_EXAMPLE} ...${bind("Rules")} />
    <${Datacenters} ...${bind("Datacenters")} />`;
}

const FIELDS = { token: TokenFields, role: RoleFields, policy: PolicyFields };

function describe(object) {
  const facts = [
    [object.AccessorID ? "Accessor" : "ID", object.AccessorID ?? object.ID],
    ["Name", object.Name],
    ["Description", object.Description],
    ...listGrants(object).flatMap(({ noun, texts }) => texts.map((text) => [noun, text])),
    ["Valid in", object.Datacenters?.join(", ")],
  ];
  const lines = facts.filter(([, value]) => value).map(([label, value]) => `${label}: ${value}`);
  return [...lines, ...(object.Rules?.split(LINE_END) ?? [])];
}

const Secret = ({ token }) => html`
  <${Dialog} title="Secret of the new token">
    <p>Copy it now. The web UI does not show it again.</p>
    <${Code} text=${token.SecretID} />
    <p class="quiet">Logs and lists name the token by its accessor, <code>${token.AccessorID}</code>.</p>
    <${CloseButton} />
  <//>`;

const CAUSES = { Rules: /ACL rules|^line \d/, "Expires after": /Expiration|duration/, Name: /invalid Name|with Name/ };

/** Replace days, which the API does not have, by hours. */
const toApiDuration = (text) => text?.replace(/([\d.]+)d/g, (_, days) => `${days * 24}h`);

/** Return a random UUID. `crypto.randomUUID` is not available on pages without TLS. */
function createUuid() {
  const digits = [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
  return digits.replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}

/** Create an object, or return the one that an earlier attempt has created. Tokens have no name, so the form chooses the ID. */
async function create(kind, object) {
  try {
    return await send("PUT", `acl/${kind}`, object);
  } catch (error) {
    if (!/already exists|AccessorID is already in use/.test(error.message)) throw error;
    const stored = await send("GET", kind === "token" ? `acl/token/${object.AccessorID}` : path`acl/${kind}/name/${object.Name}`);
    // The servers sort links, and remove duplicates.
    const toText = (each) =>
      JSON.stringify([
        unique(describe({ ...each, ID: "", Rules: "" }))
          .filter(Boolean)
          .sort(),
        each.Rules ?? "",
      ]);
    if (toText(stored) === toText(object)) return stored;
    if (kind === "token") throw new Error("The first attempt has created this token with other values. Delete it from the list.");
    throw Object.assign(error, { status: 409 });
  }
}

/** Open the form for the object with this ID, or for a new one. `warnings` are those of its last write. */
export async function editObject(kind, id, warnings) {
  const newId = kind === "token" && !id ? { AccessorID: createUuid() } : {};
  const target = id ? path`acl/${kind}/${id}` : `acl/${kind}`;
  async function readStored() {
    const stored = await send("GET", target).catch((error) => {
      if (!/not found|does not exist/i.test(error.message)) throw error;
    });
    if (!stored) throw new Error(`This ${kind} no longer exists, or your own token is no longer valid.`);
    return stored;
  }
  const original = id && (await readStored());
  const toFields = (draft) => ({
    ...draft,
    ExpirationTTL: toApiDuration(draft.ExpirationTTL) || undefined,
    Rules: draft.Rules && restoreLineEnds(original?.Rules, draft.Rules),
  });
  async function prepare(fields) {
    const stored = id && (await readStored());
    const next = { ...newId, ...stored, ...fields };
    return { stored, next, write: () => (stored ? replace(stored, next) : create(kind, next)) };
  }
  const replace = (stored, next) =>
    send("PUT", `${target}?cas=${stored.ModifyIndex}`, next).catch((error) => {
      // Servers of older releases and of Consul cannot check the condition.
      if (!error.message.startsWith("This request does not support the condition ?cas")) throw error;
      return send("PUT", target, next);
    });
  openForm({
    title: `${id ? "Edit" : "New"} ${kind}`,
    noun: kind,
    original,
    draft: original ?? {},
    Fields: FIELDS[kind],
    toFields,
    prepare,
    describe,
    causes: CAUSES,
    warnings,
    onWarned: kind === "policy" && ((policy, texts) => editObject(kind, policy.ID, texts)),
    onSaved: (token) => kind === "token" && !id && openDialog(Secret, { token }),
  });
}
