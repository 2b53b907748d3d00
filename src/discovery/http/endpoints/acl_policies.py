"""`/v1/acl/policy`, `/v1/acl/role` and `/v1/acl/templated-policy`."""

from typing import Final

from msgspec.structs import replace

from discovery.acl.identities import TEMPLATES, check_templated_policy, create_synthetic_policy
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext, raw_query_reply
from discovery.http.request.json_body import Decoder
from discovery.http.response.errors import bad_request
from discovery.http.response.reply import ERROR_TEXT, Reply
from discovery.http.routes import Route
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.errors import InvalidRequest, RequestFailed
from discovery.model.naming import always
from discovery.model.records import Record

from .access import ACL_READ, server_decides
from .acl import match_id, require_name, requires_acl, unknown_reply

_policy_body: Final = Decoder(a.AclPolicy)
_role_body: Final = Decoder(a.AclRole)
_variables_body: Final = Decoder(a.TemplateVariables)
_POLICY_FAILED: Final = "Bad request: Policy decoding failed: "
_ROLE_FAILED: Final = "Bad request: Role decoding failed: "
_NAME_SCHEMA: Final = '{"type": "object", "properties": {"name": {"type": "string", "minLength": 1}}, "required": ["name"]}'

# --- Policies ------------------------------------------------------------------------------------------------------


@documented("Lists the policies, without their rules.", params=READ, reply=list[a.AclPolicyStub])
@requires_acl
async def list_policies(context: RequestContext) -> Reply:
    reply = await context.call(methods.ACL_POLICY_LIST, a.PolicyListRequest(**context.query_options()))
    return await context.query_reply(reply.policies or [], reply)


@documented("Reads a policy.", subpath="{policy}", params=READ, reply=a.AclPolicy)
@requires_acl
async def read_policy(context: RequestContext) -> Reply:
    policy_id = require_name(context, "policy ID")
    return await _read_policy(context, a.PolicyReadRequest(policy_id=policy_id, **context.query_options()))


@documented("Reads a policy by its name.", subpath="{name}", params=READ, reply=a.AclPolicy)
@requires_acl
async def read_policy_by_name(context: RequestContext) -> Reply:
    name = require_name(context, "policy Name")
    return await _read_policy(context, a.PolicyReadRequest(policy_name=name, **context.query_options()))


async def _read_policy(context: RequestContext, request: a.PolicyReadRequest) -> Reply:
    reply = await context.call(methods.ACL_POLICY_READ, request)
    if reply.policy is not None:
        return await context.query_reply(reply.policy, reply)
    if context.api.options.has_newer_api:
        return raw_query_reply(b"Requested policy does not exist: ACL not found", ERROR_TEXT, reply, status=404)
    return unknown_reply(reply)


@documented("Creates a policy.", params=COMMON, body=a.AclPolicy, reply=a.AclPolicy)
@requires_acl
async def create_policy(context: RequestContext) -> Reply:
    policy = await context.decode_body(_policy_body, _POLICY_FAILED)
    if policy.id:
        raise bad_request("Cannot specify the ID when creating a new policy")
    return await _write_policy(context, policy)


@documented("Replaces a policy.", subpath="{policy}", params=COMMON, body=a.AclPolicy, reply=a.AclPolicy)
@requires_acl
async def update_policy(context: RequestContext) -> Reply:
    require_name(context, "policy ID")
    policy = await context.decode_body(_policy_body, _POLICY_FAILED)
    return await _write_policy(context, replace(policy, id=match_id(context, policy.id, "Policy ID")))


async def _write_policy(context: RequestContext, policy: a.AclPolicy) -> Reply:
    request = a.PolicySetRequest(policy=policy, **context.request_fields())
    return context.json_reply(await context.call(methods.ACL_POLICY_SET, request))


@documented("Deletes a policy.", subpath="{policy}", params=COMMON, reply=bool)
@requires_acl
async def delete_policy(context: RequestContext) -> Reply:
    request = a.PolicyDeleteRequest(policy_id=require_name(context, "policy ID"), **context.request_fields())
    await context.call(methods.ACL_POLICY_DELETE, request)
    return context.boolean_reply(True)


# --- Roles ---------------------------------------------------------------------------------------------------------


@documented("Lists the roles.", params=(*READ, "policy"), reply=list[a.AclRole])
@requires_acl
async def list_roles(context: RequestContext) -> Reply:
    request = a.RoleListRequest(policy=context.params.get("policy"), **context.query_options())
    reply = await context.call(methods.ACL_ROLE_LIST, request)
    return await context.query_reply(reply.roles or [], reply)


@documented("Reads a role.", subpath="{role}", params=READ, reply=a.AclRole)
@requires_acl
async def read_role(context: RequestContext) -> Reply:
    return await _read_role(context, a.RoleReadRequest(role_id=require_name(context, "role ID"), **context.query_options()))


@documented("Reads a role by its name.", subpath="{name}", params=READ, reply=a.AclRole)
@requires_acl
async def read_role_by_name(context: RequestContext) -> Reply:
    return await _read_role(context, a.RoleReadRequest(role_name=require_name(context, "role Name"), **context.query_options()))


async def _read_role(context: RequestContext, request: a.RoleReadRequest) -> Reply:
    reply = await context.call(methods.ACL_ROLE_READ, request)
    return context.not_found_reply(reply, None) if reply.role is None else await context.query_reply(reply.role, reply)


@documented("Creates a role.", params=COMMON, body=a.AclRole, reply=a.AclRole)
@requires_acl
async def create_role(context: RequestContext) -> Reply:
    role = await context.decode_body(_role_body, _ROLE_FAILED)
    return await _write_role(context, replace(role, id=match_id(context, role.id, "Role ID")))


@documented("Replaces a role.", subpath="{role}", params=COMMON, body=a.AclRole, reply=a.AclRole)
@requires_acl
async def update_role(context: RequestContext) -> Reply:
    require_name(context, "role ID")
    role = await context.decode_body(_role_body, _ROLE_FAILED)
    return await _write_role(context, replace(role, id=match_id(context, role.id, "Role ID")))


async def _write_role(context: RequestContext, role: a.AclRole) -> Reply:
    request = a.RoleSetRequest(role=role, **context.request_fields())
    return context.json_reply(await context.call(methods.ACL_ROLE_SET, request))


@documented("Deletes a role.", subpath="{role}", params=COMMON, reply=bool)
@requires_acl
async def delete_role(context: RequestContext) -> Reply:
    request = a.RoleDeleteRequest(role_id=require_name(context, "role ID"), **context.request_fields())
    await context.call(methods.ACL_ROLE_DELETE, request)
    return context.boolean_reply(True)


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


@documented("Lists the templates of policies.", params=COMMON, reply=dict[str, PolicyTemplate])
@requires_acl
async def list_templates(context: RequestContext) -> Reply:
    return context.json_reply({name: _describe(name) for name in TEMPLATES})


@documented("Reads a template of policies.", subpath="{name}", params=COMMON, reply=PolicyTemplate)
@requires_acl
async def read_template(context: RequestContext) -> Reply:
    return context.json_reply(_describe(_require_template(context)))


@documented(
    "Shows the policy that a template creates for a name.",
    subpath="{name}",
    params=COMMON,
    body=a.TemplateVariables,
    reply=a.AclPolicy,
)
@requires_acl
async def preview_template(context: RequestContext) -> Reply:
    template = _require_template(context)
    variables = await context.decode_body(_variables_body, "Bad request: Failed to decode request body: ")
    try:
        check_templated_policy(a.TemplatedPolicy(template, variables))
    except RequestFailed as error:
        raise bad_request(error.text) from None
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
