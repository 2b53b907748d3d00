"""Conversion of intentions for releases of Consul that do not know all fields of ours.

Consul drops the fields that it does not know. An intention without its conditions would allow more, and an intention without its
peer would apply to a local service. So such an intention is replaced by a denial, left out, or rejected. The functions work on
documents: dicts with Go's field names.

Source: Consul's documentation of `service-intentions`, and the replication between its datacenters.
"""

import hashlib
from collections.abc import Collection
from typing import Final

import msgspec

from .consul_forms import Document

KINDS_OF_1_8: Final = (
    "service-defaults", "proxy-defaults", "service-router", "service-splitter", "service-resolver", "ingress-gateway",
    "terminating-gateway",
)  # fmt: skip
KINDS: Final = (
    *KINDS_OF_1_8, "service-intentions", "mesh", "exported-services", "sameness-group", "control-plane-request-limit",
    "rate-limit", "api-gateway", "http-route", "tcp-route", "inline-certificate", "file-system-certificate", "jwt-provider",
)  # fmt: skip
"""Kinds of config entries that our servers store."""

ENTRY_ORIGIN: Final = "config"
"""`DataOrigin` in the reply to `Intention.List` of a server whose intentions are config entries."""

_KIND_OF_FIELD: Final = {
    "Peer": "api-gateway",
    "SamenessGroup": "sameness-group",
    "JWT": "jwt-provider",
    "Contains": "rate-limit",
    "IgnoreCase": "rate-limit",
}
"""For each newer field of `service-intentions`, a kind of config entry that shows support for the field.

Each release of Consul that knows this kind also knows the field.
"""
_RELEASE_OF_CONDITION: Final = {"JWT": (1, 16), "Contains": (1, 20, 1), "IgnoreCase": (1, 20, 1)}
"""First release of Consul whose agents all enforce a condition of an intention, by field name.

`Permissions` needs no entry: agents before 1.9 deny such an intention anyway, because it has no `Action`.
"""
_REMOTE_FIELDS: Final = frozenset({"Peer", "SamenessGroup"})
_DERIVED_ID_PREFIX: Final = "00000000-"


def find_newer_fields(value: object) -> dict[str, str]:
    """Return the fields that a `service-intentions` entry, or a part of one, sets and that older releases do not have.

    Each field is mapped to a kind of config entry: a release that knows this kind also knows the field.
    """
    if isinstance(value, list):
        return {field: kind for item in value for field, kind in find_newer_fields(item).items()}
    if not isinstance(value, dict):
        return {}
    own = {field: kind for field, kind in _KIND_OF_FIELD.items() if value.get(field)}
    return own | find_newer_fields([item for name, item in value.items() if name not in ("Meta", "LegacyMeta")])


def restrict_entry(entry: Document, kinds: Collection[str]) -> Document | None:
    """Return a `service-intentions` entry that is safe for a release of Consul that knows only these kinds of entries.

    A source with an unknown condition becomes a denial, and a source with an unknown peer field is left out. Return None if no
    source remains.
    """
    sources = []
    for source in entry["Sources"]:
        unknown = {field for field, kind in find_newer_fields([source, {"JWT": entry.get("JWT")}]).items() if kind not in kinds}
        if not unknown & _REMOTE_FIELDS:
            sources.append({**source, "Action": "deny", "Permissions": None} if unknown else source)
    return {**entry, "Sources": sources} if sources else None


def restrict_match(intention: Document, release: tuple[int, ...]) -> Document:
    """Return the intention unchanged if a Consul agent of this release enforces all its conditions, else as a denial.

    The intention must have a local source.
    """
    if all(release >= _RELEASE_OF_CONDITION[field] for field in find_newer_fields(intention)):
        return intention
    return {**intention, "Action": "deny", "Permissions": None, "JWT": None}


def has_remote_source(intention: Document) -> bool:
    return bool(intention.get("SourcePeer") or intention.get("SourceSamenessGroup"))


def to_legacy_intention(intention: Document, *, requires_jwt: bool) -> Document:
    """Return an intention as Consul 1.8 stores it: with an ID, without conditions, and with a hash that shows each change."""
    legacy = {**intention, "ID": intention["ID"] or derive_id(intention), "Hash": b""}
    if legacy.pop("Permissions", None) or requires_jwt:
        legacy["Action"] = "deny"
    content = msgspec.msgpack.encode({**legacy, "CreateIndex": 0, "ModifyIndex": 0}, order="deterministic")
    return {**legacy, "Hash": hashlib.sha256(content).digest()}


def derive_id(intention: Document) -> str:
    """Derive an ID from the source and destination of an intention that has no ID, because Consul 1.8 requires one."""
    digest = hashlib.sha256(msgspec.msgpack.encode([intention["SourceName"], intention["DestinationName"]])).hexdigest()
    return f"{_DERIVED_ID_PREFIX}{digest[:4]}-{digest[4:8]}-{digest[8:12]}-{digest[12:24]}"


def may_be_derived(intention_id: object) -> bool:
    return isinstance(intention_id, str) and intention_id.startswith(_DERIVED_ID_PREFIX)
