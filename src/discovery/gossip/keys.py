"""Changes of the gossip keyring on all members.

A query carries the operation. Each member changes its own keyring and responds with the result.
"""

import base64
from collections.abc import Callable
from typing import Final

from .codec import MalformedMessage, unpack
from .security import KeyRefused, Protection
from .serf_messages import KeyRequest, KeyResponse, SerfKind, encode

INSTALL: Final = "_serf_install-key"
USE: Final = "_serf_use-key"
REMOVE: Final = "_serf_remove-key"
LIST: Final = "_serf_list-keys"
OPERATIONS: Final = (INSTALL, USE, REMOVE, LIST)

type AfterStored = Callable[[Callable[[str], None]], object]
"""Function that calls its argument once the keyring is on disk: with an empty string, or with an error message if it is not."""

_NOT_ENCRYPTED: Final = {
    INSTALL: "No keyring to modify (encryption not enabled)",
    USE: "No keyring to modify (encryption not enabled)",
    REMOVE: "No keyring to modify (encryption not enabled)",
    LIST: "Keyring is empty (encryption not enabled)",
}


def apply_operation(operation: str, payload: bytes, protection: Protection) -> KeyResponse:
    """Apply a key operation to the keyring of this node and return the response."""
    keyring = protection.keyring
    if keyring is None:
        return KeyResponse(result=False, message=_NOT_ENCRYPTED[operation])
    if operation == LIST:
        return KeyResponse(result=True, keys=[_to_base64(key) for key in keyring.keys], primary_key=_to_base64(keyring.primary))
    change = {INSTALL: keyring.add, USE: keyring.use, REMOVE: keyring.remove}[operation]
    try:
        change(_decode_key(payload))
    except (KeyRefused, MalformedMessage) as error:
        return KeyResponse(result=False, message=str(error))
    return KeyResponse(result=True)


def _decode_key(payload: bytes) -> bytes:
    if payload[:1] != bytes((SerfKind.KEY_REQUEST,)):
        raise MalformedMessage("key query contains no key request")
    return unpack(payload[1:], KeyRequest).key


def _to_base64(key: bytes) -> str:
    return base64.b64encode(key).decode()


def encode_truncated(response: KeyResponse, limit: int) -> bytes:
    """Encode a response. Omit keys at the end if it would exceed `limit` bytes."""
    keys = response.keys or []
    encoded = encode(response)
    count = len(keys)
    while len(encoded) > limit and count:
        count -= 1
        message = f"truncated key list response, showing first {count} of {len(keys)} keys"
        truncated = KeyResponse(result=response.result, message=message, keys=keys[:count], primary_key=response.primary_key)
        encoded = encode(truncated)
    return encoded


class KeyResult:
    """Result of a key operation on all members.

    `messages` contains the messages by node. `keys` and `primary_keys` count the nodes that have installed a key or use it as
    primary. Keys are in base64.
    """

    def __init__(self, nodes: int) -> None:
        self.nodes = nodes
        self.responses = 0
        self.errors = 0
        self.messages: dict[str, str] = {}
        self.keys: dict[str, int] = {}
        self.primary_keys: dict[str, int] = {}
        self._decoded: dict[bytes, KeyResponse] = {}
        """Responses by payload. Thousands of members send the same one, and all are added in one step."""

    def add(self, node: str, payload: bytes) -> None:
        self.responses += 1
        try:
            response = self._decoded[payload] = self._decoded.get(payload) or self._decode(payload)
        except MalformedMessage as error:
            self.errors += 1
            self.messages[node] = f"Invalid key query response: {error}"
            return
        if response.message:
            self.messages[node] = response.message
        if not response.result:
            self.errors += 1
        for key in response.keys or []:
            self.keys[key] = self.keys.get(key, 0) + 1
        if response.primary_key:
            self.primary_keys[response.primary_key] = self.primary_keys.get(response.primary_key, 0) + 1

    def _decode(self, payload: bytes) -> KeyResponse:
        if payload[:1] != bytes((SerfKind.KEY_RESPONSE,)):
            raise MalformedMessage(f"expected a key response, got {payload[:20]!r}")
        return unpack(payload[1:], KeyResponse)
