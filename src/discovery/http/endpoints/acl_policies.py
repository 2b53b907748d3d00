"""`/v1/acl/policy`, `/v1/acl/role` and `/v1/acl/templated-policy`."""

from typing import Final

from discovery.acl.identities import TEMPLATES, check_templated_policy, create_synthetic_policy
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model import acl as a
from discovery.model.records import Record
from discovery.model.rpc import methods
from discovery.syntax.field_names import always

from .access import ACL_READ, server_decides
from .acl import AclObjects, require_name, requires_acl

_variables_body: Final = Decoder(a.TemplateVariables)
_NAME_SCHEMA: Final = '{"type": "object", "properties": {"name": {"type": "string", "minLength": 1}}, "required": ["name"]}'

# --- Policies ------------------------------------------------------------------------------------------------------


@documented("Lists policies, without their rules.", params=READ, reply=list[a.AclPolicyStub])
@requires_acl
async def list_policies(context: RequestContext) -> Reply:
    reply = await context.call(methods.ACL_POLICY_LIST, a.PolicyListRequest(**context.query_options()))
    return await context.query_reply(reply.policies or [], reply)


_policies: Final = AclObjects(a.AclPolicy, "policy", "{policy}")
read_policy = _policies.reader("Reads a policy.", methods.ACL_POLICY_READ)
read_policy_by_name = _policies.reader("Reads a policy by name.", methods.ACL_POLICY_READ, by_name=True)
create_policy = _policies.creator("Creates a policy.", methods.ACL_POLICY_SET, "Cannot specify the ID when creating a new policy")
update_policy = _policies.updater("Updates a policy.", methods.ACL_POLICY_SET)
delete_policy = _policies.deleter("Deletes a policy.", methods.ACL_POLICY_DELETE)

# --- Roles ---------------------------------------------------------------------------------------------------------


@documented("Lists roles.", params=(*READ, "policy"), reply=list[a.AclRole])
@requires_acl
async def list_roles(context: RequestContext) -> Reply:
    request = a.RoleListRequest(policy=context.params.get("policy"), **context.query_options())
    reply = await context.call(methods.ACL_ROLE_LIST, request)
    roles = [role for role in reply.roles or () if not role.name.startswith(a.REVOCATION_PREFIX)]
    return await context.query_reply(roles, reply)


_roles: Final = AclObjects(a.AclRole, "role", "{role}")
read_role = _roles.reader("Reads a role.", methods.ACL_ROLE_READ)
read_role_by_name = _roles.reader("Reads a role by name.", methods.ACL_ROLE_READ, by_name=True)
create_role = _roles.creator("Creates a role.", methods.ACL_ROLE_SET)
update_role = _roles.updater("Updates a role.", methods.ACL_ROLE_SET)
delete_role = _roles.deleter("Deletes a role.", methods.ACL_ROLE_DELETE)

# --- Templated policies --------------------------------------------------------------------------------------------


class PolicyTemplate(Record, frozen=True):
    """Built-in template. `schema` is the JSON schema of its variables, and `{{.Name}}` in its text stands for the name."""

    template_name: str = always(str)
    schema: str = always(str)
    template: str = always(str)
    description: str = always(str)


def _describe(name: str) -> PolicyTemplate:
    template = TEMPLATES[name]
    schema, variable = (_NAME_SCHEMA, "{{.Name}}") if template.needs_name else ("", "")
    return PolicyTemplate(name, schema, template.write_rules(variable), template.description)


def _require_template(context: RequestContext) -> str:
    name = require_name(context, "templated policy Name")
    if name not in TEMPLATES:
        raise InvalidRequest(f"Invalid templated policy Name: {name}; expected one of: {', '.join(TEMPLATES)}")
    return name


@documented("Lists templated policies.", params=COMMON, reply=dict[str, PolicyTemplate])
@requires_acl
async def list_templates(context: RequestContext) -> Reply:
    return context.json_reply({name: _describe(name) for name in TEMPLATES})


@documented("Reads a templated policy.", subpath="{name}", params=COMMON, reply=PolicyTemplate)
@requires_acl
async def read_template(context: RequestContext) -> Reply:
    return context.json_reply(_describe(_require_template(context)))


@documented(
    "Previews the policy that a templated policy generates for a given name.",
    subpath="{name}",
    params=COMMON,
    body=a.TemplateVariables,
    reply=a.AclPolicy,
)
@requires_acl
async def preview_template(context: RequestContext) -> Reply:
    template = _require_template(context)
    variables = await context.decode_body(_variables_body, "Failed to decode request body: ")
    try:
        check_templated_policy(a.TemplatedPolicy(template, variables))
    except RequestFailed as error:
        raise InvalidRequest(error.text) from None
    policy = create_synthetic_policy(f"templated policy: {template}", TEMPLATES[template].write_rules(variables.name))
    return context.json_reply(policy)


ROUTES: Final = (
    Route("/v1/acl/policy", {"PUT": create_policy}, server_decides),
    Route(
        "/v1/acl/policy/", {"GET": read_policy, "PUT": update_policy, "DELETE": delete_policy}, server_decides, meta_on_error=True
    ),
    Route("/v1/acl/policy/name/", {"GET": read_policy_by_name}, server_decides, meta_on_error=True),
    Route("/v1/acl/policies", {"GET": list_policies}, server_decides, meta_on_error=True),
    Route("/v1/acl/role", {"PUT": create_role}, server_decides),
    Route("/v1/acl/role/", {"GET": read_role, "PUT": update_role, "DELETE": delete_role}, server_decides, meta_on_error=True),
    Route("/v1/acl/role/name/", {"GET": read_role_by_name}, server_decides, meta_on_error=True),
    Route("/v1/acl/roles", {"GET": list_roles}, server_decides, meta_on_error=True),
    Route("/v1/acl/templated-policies", {"GET": list_templates}, ACL_READ, originals=("/v1/acl/policies",)),
    Route("/v1/acl/templated-policy/name/", {"GET": read_template}, ACL_READ, originals=("/v1/acl/policy/name/",)),
    Route("/v1/acl/templated-policy/preview/", {"POST": preview_template}, ACL_READ, originals=("/v1/acl/policy/name/",)),
)
