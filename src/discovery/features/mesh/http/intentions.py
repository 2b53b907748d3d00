"""`/v1/connect/intentions`: rules that allow or deny connections between services."""

from typing import Any, Final

import msgspec

from discovery.acl.permissions import SERVICE, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest, NotFound, RequestFailed
from discovery.base.identifiers import fold
from discovery.features.mesh.ca.identity import ServiceIdentity, is_ca_uri, parse_uri
from discovery.features.mesh.schema import (
    INTENTION_APPLY,
    INTENTION_CHECK,
    INTENTION_GET,
    INTENTION_LIST,
    INTENTION_MATCH,
    IndexedIntentionMatches,
    IndexedIntentions,
    Intention,
    IntentionMatchEntry,
    IntentionQueryCheck,
    IntentionQueryMatch,
    IntentionQueryRequest,
    IntentionRequest,
)
from discovery.http.endpoints.access import handler_decides, server_decides
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.cached_reads import read_cached
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import DecodeError, Decoder, run_decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.model.records import Record
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.syntax.field_names import always
from discovery.syntax.go_text import go_quote
from discovery.tasks import in_batches
from discovery.tasks.filtering import apply_filter

from .config_entries import decode_entry

_NAMESPACE: Final = "default"
_WILDCARD: Final = "*"
_PEER_PREFIX: Final = "peer:"
_body: Final = Decoder(Intention)


class Authorization(Record, frozen=True, kw_only=True):
    """Body of `agent/connect/authorize`, which describes the client certificate of a connection."""

    target: str = always(str)
    client_cert_uri: str = msgspec.field(name="ClientCertURI", default="")
    client_cert_serial: str = always(str)
    namespace: str = always(str)


class AuthorizationReply(Record, frozen=True, kw_only=True):
    """Decision about a connection."""

    authorized: bool
    reason: str


_authorization_body: Final = Decoder(Authorization)


@documented("Lists intentions in order of precedence.", params=(*READ, "filter"), reply=list[Intention])
async def list_all(context: RequestContext) -> Reply:
    reply: IndexedIntentions
    reply, cache_policy = await context.read(INTENTION_LIST, DCSpecificRequest(**context.query_options()))
    intentions = await apply_filter(context.params.get("filter"), Intention, reply.intentions)
    return await context.query_reply(await _list_to_api(intentions), reply, cache_policy=cache_policy)


def _to_api(intention: Intention) -> dict[str, Any]:
    """Omit empty fields, as Consul does."""
    return {field: value for field, value in msgspec.to_builtins(intention).items() if value}


async def _list_to_api(intentions: list[Intention]) -> list[dict[str, Any]]:
    return [_to_api(intention) async for batch in in_batches(intentions) for intention in batch]


@documented("Creates an intention.", params=COMMON, body=Intention, reply=dict[str, str])
async def create(context: RequestContext) -> Reply:
    try:
        intention = await run_decoder(_body.decode, await context.read_body())
    except DecodeError as error:
        raise InvalidRequest(f"Failed to decode request body: {error}") from None
    return context.json_reply({"ID": await _apply(context, "create", intention)})


@documented("Reads an intention.", subpath="{intention}", params=READ, reply=Intention)
async def read(context: RequestContext) -> Reply:
    try:
        reply = await context.call(INTENTION_GET, IntentionQueryRequest(intention_id=context.subpath, **context.query_options()))
    except RequestFailed as error:
        # Errors of Consul's servers have no status.
        if error.kind is ErrorKind.INVALID_ARGUMENT:
            raise InvalidRequest(error.text) from None
        raise
    if not reply.intentions:
        raise NotFound("Intention not found")
    return context.json_reply(_to_api(reply.intentions[0]))


@documented("Updates an intention.", subpath="{intention}", params=COMMON, body=Intention, reply=dict[str, str])
async def update(context: RequestContext) -> Reply:
    body = await context.decode_body(_body, "Request decode failed: ")
    intention = msgspec.structs.replace(body, id=context.subpath)
    await _apply(context, "update", intention)
    return context.json_reply({"ID": context.subpath})


@documented("Deletes an intention.", subpath="{intention}", params=COMMON, reply=bool)
async def delete(context: RequestContext) -> Reply:
    await _apply(context, "delete", Intention(id=context.subpath))
    return context.boolean_reply(True)


async def _apply(context: RequestContext, operation: str, intention: Intention) -> str:
    request = IntentionRequest(op=operation, intention=intention, **context.request_fields())
    return await context.call(INTENTION_APPLY, request)


def _parse_service(parameter: str, text: str) -> IntentionMatchEntry:
    """Parse the name of a service in a query parameter: `name` or `namespace/name`."""
    if text.startswith(_PEER_PREFIX):
        raise InvalidRequest(f"{parameter} {go_quote(text)} is invalid: cannot specify a peer here")
    namespace, separator, name = text.partition("/")
    if "/" in name:
        raise InvalidRequest(f"{parameter} {go_quote(text)} is invalid: input can contain at most one '/'")
    return IntentionMatchEntry(namespace, name) if separator else IntentionMatchEntry(_NAMESPACE, text)


@documented(
    "Lists the intentions that apply to a service.",
    params=(*READ, "by", "name", "cached"),
    reply=dict[str, list[Intention] | None],
)
async def list_matches(context: RequestContext) -> Reply:
    by = _read_single_parameter(context, "by")
    if by not in ("source", "destination"):
        raise InvalidRequest("'by' parameter must be one of 'source' or 'destination'")
    names = context.params.get_all("name")
    if not names:
        raise _missing_parameter_error("name")
    query = IntentionQueryMatch(type=by, entries=[_parse_service("name", name) for name in names])
    result = await read_cached(context, INTENTION_MATCH, IntentionQueryRequest(match=query, **context.query_options()))
    reply: IndexedIntentionMatches = result.reply
    found = {name: await _list_to_api(matches) or None for name, matches in zip(names, reply.matches, strict=True)}
    return await context.query_reply(found, reply, consistency=True, headers=result.cache_headers)


@documented(
    "Checks whether one service is allowed to connect to another.", params=(*READ, "source", "destination"), reply=dict[str, bool]
)
async def check(context: RequestContext) -> Reply:
    source = _read_service_parameter(context, "source")
    destination = _read_service_parameter(context, "destination")
    query = IntentionQueryCheck(
        source_ns=source.namespace,
        source_name=source.name,
        destination_ns=destination.namespace,
        destination_name=destination.name,
        source_type=context.params.get("source-type") or "consul",
    )
    reply = await context.call(INTENTION_CHECK, IntentionQueryRequest(check=query, **context.query_options()))
    return context.json_reply({"Allowed": reply.allowed})


def _read_service_parameter(context: RequestContext, name: str) -> IntentionMatchEntry:
    return _parse_service(name, _read_single_parameter(context, name))


def _read_single_parameter(context: RequestContext, name: str) -> str:
    """Return the value of a parameter that must be given exactly once."""
    values = context.params.get_all(name)
    if len(values) != 1:
        raise _missing_parameter_error(name)
    return values[0]


def _missing_parameter_error(name: str) -> InvalidRequest:
    return InvalidRequest(f"required query parameter '{name}' not set")


@documented("Reads the intention between two services.", params=(*READ, "source", "destination"), reply=Intention)
async def read_exact(context: RequestContext) -> Reply:
    peer = ""
    source = context.params.get("source")
    if source.startswith(_PEER_PREFIX):
        peer, _, source = source.removeprefix(_PEER_PREFIX).partition("/")
        if not source:
            raise InvalidRequest(f"source {go_quote(_PEER_PREFIX + peer)} is invalid: need to specify the service name as well")
    wanted = _read_names(context, source)
    reply = await context.call(INTENTION_LIST, DCSpecificRequest(**context.query_options()))
    for intention in reply.intentions:
        if intention.has_source_in(peer) and all(getattr(intention, field) == name for field, name in wanted.items()):
            return await context.query_reply(_to_api(intention), reply)
    raise NotFound("Intention not found")


@documented(
    "Creates or updates the intention between two services.",
    params=(*COMMON, "source", "destination"),
    body=Intention,
    reply=bool,
)
async def write_exact(context: RequestContext) -> Reply:
    body = await context.decode_body(_body, "Request decode failed: ")
    if body.permissions:
        entry = await decode_entry(
            msgspec.json.encode({"Kind": SERVICE_INTENTIONS, "Sources": [{"Permissions": body.permissions}]})
        )
        body = msgspec.structs.replace(body, permissions=entry["Sources"][0]["Permissions"])
    await _apply(context, "upsert", msgspec.structs.replace(body, id="", **_read_names(context)))
    return context.boolean_reply(True)


@documented("Deletes the intention between two services.", params=(*COMMON, "source", "destination"), reply=bool)
async def delete_exact(context: RequestContext) -> Reply:
    await _apply(context, "delete", Intention(**_read_names(context)))
    return context.boolean_reply(True)


def _read_names(context: RequestContext, source_text: str = "") -> dict[str, Any]:
    """Return the fields of an intention that the parameters `source` and `destination` give. `source_text` replaces the first."""
    for name in ("source", "destination"):
        if not context.params.get(name):
            raise _missing_parameter_error(name)
    source = _parse_service("source", source_text or _read_single_parameter(context, "source"))
    destination = _read_service_parameter(context, "destination")
    return {
        "source_ns": source.namespace,
        "source_name": source.name,
        "destination_ns": destination.namespace,
        "destination_name": destination.name,
    }


@documented(
    "Checks whether a client certificate is authorized to connect to a local service.",
    params=COMMON,
    body=Authorization,
    reply=AuthorizationReply,
)
async def authorize(context: RequestContext) -> Reply:
    """Decide whether a client may connect. This uses the agent's cache, because proxies call it for each connection."""
    body = await context.decode_body(_authorization_body, "Request decode failed: ")
    if not body.target:
        raise InvalidRequest("Target service must be specified")
    source = parse_uri(body.client_cert_uri)
    if source is None and not is_ca_uri(body.client_cert_uri):
        raise InvalidRequest("ClientCertURI not a valid Connect identifier")
    if not isinstance(source, ServiceIdentity):
        raise InvalidRequest("ClientCertURI not a valid Service identifier")
    identity = await context.identify()
    identity.require(SERVICE, Access.WRITE, body.target)
    query = IntentionQueryMatch(type="destination", entries=[IntentionMatchEntry(_NAMESPACE, body.target)])
    request = IntentionQueryRequest(match=query, peers_for=body.target, **context.request_fields())
    cached = await context.wait_for_servers(context.api.cache.get_refreshed(INTENTION_MATCH, request))
    reply: IndexedIntentionMatches = cached.reply
    # As in Consul, any other trust domain counts as the local one. The caller has verified the certificate.
    peer = next((each for each in reply.peers or () if fold(each.trust_domain) == fold(source.trust_domain)), None)
    matches = reply.matches[0] if reply.matches else []
    decision = _find_decision(source, peer.name if peer else "", matches)
    if peer and not peer.services:
        decision = AuthorizationReply(authorized=False, reason=f"Service is not exported to the peer {peer.name}")
    if decision is None:
        allowed = context.api.access.connects_by_default(identity.authorizer, is_denied_by_servers=reply.denies_by_default)
        if peer and allowed:
            # As in `envoy/rbac.py`, the local `*` restricts a default that allows.
            decision = _find_decision(msgspec.structs.replace(source, service=_WILDCARD), "", matches)
        decision = decision or AuthorizationReply(authorized=allowed, reason=_describe_default(context))
    return context.json_reply(decision, headers=cached.headers())


def _describe_default(context: RequestContext) -> str:
    if context.api.access.default_intention_policy:
        return "Default intention policy"
    return "Default behavior configured by ACLs"


def _find_decision(source: ServiceIdentity, peer: str, matches: list[Intention]) -> AuthorizationReply | None:
    """Return the decision of the first intention that matches, or None."""
    for intention in matches:
        if (
            intention.has_source_in(peer)
            and intention.source_ns in (source.namespace, _WILDCARD)
            and intention.source_name in (source.service, _WILDCARD)
        ):
            return AuthorizationReply(authorized=intention.action == "allow", reason=_format_reason(intention))
    return None


def _format_reason(intention: Intention) -> str:
    source = f"{intention.source_ns or _NAMESPACE}/{intention.source_name}"
    source = f"peer({intention.source_peer})/{source}" if intention.source_peer else source
    destination = f"{intention.destination_ns or _NAMESPACE}/{intention.destination_name}"
    details = (f"ID: {intention.id}, " if intention.id else "") + f"Precedence: {intention.precedence}"
    if intention.permissions:
        return f"Matched L7 intention: {source} => {destination} ({details}, Permissions: {len(intention.permissions)})"
    return f"Matched L4 intention: {source} => {destination} ({details}, Action: {intention.action.upper()})"


ROUTES: Final = (
    Route("/v1/connect/intentions", {"GET": list_all, "POST": create}, server_decides, meta_on_error=True),
    Route("/v1/connect/intentions/match", {"GET": list_matches}, server_decides),
    Route("/v1/connect/intentions/check", {"GET": check}, server_decides),
    Route(
        "/v1/connect/intentions/exact",
        {"GET": read_exact, "PUT": write_exact, "DELETE": delete_exact},
        server_decides,
        originals=("/v1/connect/intentions",),
    ),
    Route("/v1/connect/intentions/", {"GET": read, "PUT": update, "DELETE": delete}, server_decides),
    Route("/v1/agent/connect/authorize", {"POST": authorize}, handler_decides, refuses_namespace=True),
)
