"""`PUT /v1/catalog/register/bulk`: thousands of registrations in one atomic request. Consul does not have this endpoint."""

import asyncio
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, TooLarge
from discovery.base.limits import MAX_ELEMENTS
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import CATALOG_RULES, DecodeError, Decoder, find_dropped_fields, parse_json
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import RegisterManyRequest, RegisterRequest, TxnError
from discovery.syntax.field_names import always
from discovery.tasks import Pauses
from discovery.validation.check_fields import find_catalog_warnings
from discovery.validation.unsupported_fields import find_service_gaps

from .access import server_decides
from .catalog import warn_of_owning_agent

MAX_BODY: Final = 16 * 1024 * 1024
"""Maximum size of the body in bytes."""
_MAX_VALUES: Final = 262_144
_MAX_CHECKS: Final = 2 * MAX_ELEMENTS
"""Maximum total number of checks in the `Checks` lists of one request."""
_registration: Final = Decoder(RegisterRequest, CATALOG_RULES)


class BulkRegisterReply(Record, frozen=True, kw_only=True):
    """Result of a bulk registration.

    `Registered` is the number of all registrations, `Changed` the number of those that changed the catalog. If there are errors,
    nothing was registered.
    """

    registered: int = always(int)
    changed: int = always(int)
    errors: list[TxnError] | None = always(lambda: None)


@documented(
    "Registers multiple nodes, services and checks atomically.",
    params=COMMON,
    body=list[RegisterRequest],
    reply=BulkRegisterReply,
)
async def register(context: RequestContext) -> Reply:
    registrations = [
        replace(registration, datacenter=registration.datacenter or context.datacenter, token="")
        for registration in await _decode(context, await context.read_body(MAX_BODY))
    ]
    pauses = Pauses()
    for each in registrations:
        await pauses.pause_if_due()
        context.require_addressable(each.node, each.service.service if each.service else "")
        context.warn(find_service_gaps(each.service))
        context.warn(find_catalog_warnings(each))
        warn_of_owning_agent(context, each)
    request = RegisterManyRequest(registrations=registrations, **context.request_fields())
    reply = await context.call(methods.CATALOG_REGISTER_MANY, request)
    if reply.errors:
        return context.json_reply(BulkRegisterReply(errors=reply.errors), status=409)
    return context.json_reply(BulkRegisterReply(registered=len(registrations), changed=reply.changed))


async def _decode(context: RequestContext, body: bytes) -> list[RegisterRequest]:
    """Decode the registrations in batches. Raises `InvalidRequest` with the position of the first invalid one."""
    try:
        value = await asyncio.to_thread(parse_json, body, _MAX_VALUES)
    except DecodeError as error:
        raise InvalidRequest(f"Request decode failed: {error}") from None
    if type(value) is not list:
        raise InvalidRequest("Request decode failed: expected an array of registrations")
    if len(value) > MAX_ELEMENTS:
        raise TooLarge(f"Request contains too many registrations ({len(value)} > {MAX_ELEMENTS}), send several requests")
    registrations = []
    pauses = Pauses()
    checks = 0
    for position, item in enumerate(value):
        await pauses.pause_if_due()
        try:
            registrations.append(_registration.convert(item))
        except DecodeError as error:
            raise InvalidRequest(f"Request decode failed: [{position}]: {error}") from None
        context.warn(find_dropped_fields(item))
        checks += len(registrations[-1].checks or ())
        if checks > _MAX_CHECKS:
            raise TooLarge(f"Request contains more than {_MAX_CHECKS} checks, send several requests")
    return registrations


ROUTES: Final = (
    Route(
        "/v1/catalog/register/bulk",
        {"PUT": register},
        server_decides,
        originals=("/v1/catalog/register",),
        refuses_namespace=True,
    ),
)
