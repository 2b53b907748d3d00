"""`/v1/operator/keyring`: gossip encryption keys of all pools."""

import base64
from typing import Final

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KeyringRequest, KeyringResponse
from discovery.syntax.field_names import always
from discovery.validation.services import format_errors

from .access import server_decides

_KEY_SIZES: Final = (16, 24, 32)
_MAX_RELAY_FACTOR: Final = 5
"""Maximum value of `?relay-factor`.

Each member sends its response to a keyring operation directly, and also relays it through that many other members, in case
packets are lost.
"""


class KeyBody(Record, frozen=True, kw_only=True):
    """Gossip encryption key in base64."""

    key: str = always(str)


_body: Final = Decoder(KeyBody)


@documented(
    "Lists the installed gossip encryption keys.", params=(*COMMON, "relay-factor", "local-only"), reply=list[KeyringResponse]
)
async def list_all(context: RequestContext) -> Reply:
    return context.json_reply(await _operate(context, "list", local_only="local-only" in context.params))


@documented("Installs a gossip encryption key on all members.", params=(*COMMON, "relay-factor"), body=KeyBody)
async def install(context: RequestContext) -> Reply:
    return await _change(context, "install")


@documented(
    "Changes the primary gossip encryption key. The new key must already be installed.",
    params=(*COMMON, "relay-factor"),
    body=KeyBody,
)
async def use(context: RequestContext) -> Reply:
    return await _change(context, "use")


@documented("Removes a gossip encryption key from all members.", params=(*COMMON, "relay-factor"), body=KeyBody)
async def remove(context: RequestContext) -> Reply:
    return await _change(context, "remove")


async def _change(context: RequestContext, operation: str) -> Reply:
    body = await context.decode_body(_body, "Request decode failed: ")
    if "local-only" in context.params:
        raise InvalidRequest("Invalid use of local-only: local-only can only be set for list requests")
    try:
        size = len(base64.b64decode(body.key.strip(), validate=True))
    except ValueError:
        size = 0
    if size not in _KEY_SIZES:
        raise InvalidRequest("key size must be 16, 24 or 32 bytes, encoded in base64. Create a key with: discovery keygen")
    await _operate(context, operation, key=body.key)
    return DONE


async def _operate(context: RequestContext, operation: str, *, key: str = "", local_only: bool = False) -> list[KeyringResponse]:
    request = KeyringRequest(
        operation=operation, key=key, relay_factor=_parse_relay_factor(context), local_only=local_only, **context.request_fields()
    )
    reply = await context.call(methods.INTERNAL_KEYRING_OPERATION, request)
    responses = reply.responses or []
    if errors := [error for response in responses for error in _list_errors(response)]:
        raise RequestFailed(format_errors(errors))
    return responses


def _parse_relay_factor(context: RequestContext) -> int:
    text = context.params.get("relay-factor")
    if not text:
        return 0
    if not (text.removeprefix("-").isdecimal() and text.isascii() and len(text) < 10):
        raise InvalidRequest(f'Error parsing relay factor: strconv.Atoi: parsing "{text}": invalid syntax')
    factor = int(text)
    if not 0 <= factor <= _MAX_RELAY_FACTOR:
        raise InvalidRequest(f"Invalid relay-factor: Relay factor must be in range: [0, {_MAX_RELAY_FACTOR}]")
    return factor


def _list_errors(response: KeyringResponse) -> list[str]:
    if not response.error:
        return []
    pool = "WAN" if response.wan else f"{response.datacenter} (LAN)"
    return [f"{pool} error: {response.error}", *(f"{node}: {message}" for node, message in (response.messages or {}).items())]


ROUTES: Final = (Route("/v1/operator/keyring", {"GET": list_all, "POST": install, "PUT": use, "DELETE": remove}, server_decides),)
