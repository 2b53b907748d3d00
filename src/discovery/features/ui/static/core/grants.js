/** @file Policies, roles and identities of a token or role, as text. */

const withDatacenters = (text, datacenters) => (datacenters?.length ? `${text} in ${datacenters.join(", ")}` : text);

function describeTemplate({ TemplateName, TemplateVariables, Datacenters }) {
  return withDatacenters(TemplateVariables?.name ? `${TemplateName} for ${TemplateVariables.name}` : TemplateName, Datacenters);
}

const KINDS = [
  { field: "Policies", noun: "Policy", label: "Policies", describe: (link) => link.Name },
  { field: "Roles", noun: "Role", label: "Roles", describe: (link) => link.Name },
  {
    field: "ServiceIdentities",
    noun: "Service identity",
    label: "Service identities",
    describe: (identity) => withDatacenters(identity.ServiceName, identity.Datacenters),
  },
  {
    field: "NodeIdentities",
    noun: "Node identity",
    label: "Node identities",
    describe: (identity) => withDatacenters(identity.NodeName, [identity.Datacenter]),
  },
  { field: "TemplatedPolicies", noun: "Templated policy", label: "Templated policies", describe: describeTemplate },
];

/** Return the `texts` of each kind, with its name in the singular (`noun`) and in the plural (`label`). */
export const listGrants = (object) =>
  KINDS.map(({ field, noun, label, describe }) => ({ noun, label, texts: (object[field] ?? []).map(describe) }));
