"""The peering token: standard base64 of a JSON object. Source: the tokens of Consul 1.16.4.

No error of this module quotes the secret.
"""

import base64
import re
from collections.abc import Iterable
from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.model.records import Record
from discovery.syntax.field_names import always, null

from .schema import Remote

_ADDRESS: Final = re.compile(r"(?:\[[^\s\[\]]+\]|[^\s:\[\]]*):(\d{1,5})", re.ASCII)


class Token(Record, frozen=True, kw_only=True):
    """What a dialer needs to reach the acceptor's servers, to recognize them, and to prove its right once."""

    ca: list[str] | None = always(null, "CA")
    manual_server_addresses: list[str] | None = always(null)
    server_addresses: list[str] | None = always(null)
    server_name: str = always(str)
    peer_id: str = always(str)
    establishment_secret: str = always(str)
    remote: Remote = always(Remote)

    def __repr__(self) -> str:
        return f"Token({self.peer_id!r})"


def format_server_name(datacenter: str, trust_domain: str) -> str:
    """Return the name that dialers send as SNI, and expect in the certificate of a server."""
    return f"server.{datacenter}.peering.{trust_domain}"


def encode_token(token: Token) -> str:
    return base64.b64encode(msgspec.json.encode(token)).decode()


def decode_token(text: str) -> Token:
    """Return the content of a token, which may have line breaks. Raises `InvalidRequest`."""
    try:
        token = msgspec.json.decode(base64.b64decode("".join(text.split()), validate=True), type=Token)
    except ValueError, RecursionError, msgspec.DecodeError:
        raise InvalidRequest("failed to decode token: expected the whole output of `peering generate-token`") from None
    addresses = [*(token.server_addresses or ()), *(token.manual_server_addresses or ())]
    parts = {"CA": token.ca, "server addresses": addresses, "server name": token.server_name, "peer ID": token.peer_id}
    for name, value in parts.items():
        if not value:
            raise InvalidRequest(f"peering token {name} value is empty")
    require_addresses(addresses)
    return token


def require_addresses(addresses: Iterable[str]) -> None:
    """Raise `InvalidRequest` unless each address is `host:port`."""
    for address in addresses:
        if not ((found := _ADDRESS.fullmatch(address)) and 0 < int(found[1]) <= 0xFFFF):
            raise InvalidRequest(f"{address!r:.300} is not a valid peering server address, expected host:port")
