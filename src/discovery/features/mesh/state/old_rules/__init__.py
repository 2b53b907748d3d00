"""The rules by which the store of release 0.4.0 refused a change of a config entry or an intention. Never change them.

This is the mesh's part of `discovery.state.old_rules`, which explains their two uses. The next release deletes both packages.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.features.mesh.schema import Intention, IntentionRequest
from discovery.features.mesh.state.chains import Chains
from discovery.features.mesh.state.intentions import read_sources, with_defaults
from discovery.features.mesh.state.service_intentions import ServiceIntentions
from discovery.model.config_entries import ConfigEntry, FindEntry
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_rules import format_errors
from discovery.state.tables import Steps

from .chains import HTTP_PROTOCOLS, ChainValidator, find_protocol, list_related

_CHAIN_KINDS: Final = ("service-resolver", "service-router", "service-splitter")
_INTENTIONS: Final = "service-intentions"


class OldRules:
    """Checks of a request before it is applied. They raise the `InvalidRequest` that 0.4.0 would return.

    That release ran them in the order of these methods.
    """

    def __init__(self, chains: Chains, writes: ServiceIntentions) -> None:
        self._chains = chains
        self._entries = chains.entries
        self._writes = writes

    def check_entries(self, request: ConfigEntryRequest | IntentionRequest) -> Steps[None]:
        """Refuse what does not depend on the intentions: invalid chains and ingress gateways."""
        if isinstance(request, IntentionRequest) or request.kind == _INTENTIONS or not self._has_effect(request):
            return
        kind, name = request.kind, fold(request.name)
        new = self._writes.preview_entry(request)
        find = self._entries.overlay(kind, name, new)
        with _refuse_malformed():
            validator = ChainValidator(find, request.datacenter)
            for service in self._list_chains(kind, name, new):
                validator.validate(service)
                yield
            if new is not None and kind in ("ingress-gateway", "terminating-gateway"):
                _validate_gateway(new, find)

    def check_intentions(self, request: ConfigEntryRequest | IntentionRequest) -> Steps[None]:
        """Refuse invalid intentions, and a change of another entry that makes stored intentions invalid."""
        if isinstance(request, IntentionRequest):
            if not self._check_intention(request) or request.intention is None:
                return
            kind, name, new = _INTENTIONS, fold(request.intention.destination_name), self._writes.preview_intention(request)
        elif self._has_effect(request):
            if request.kind == _INTENTIONS and request.op.startswith("upsert"):
                _validate_sources({**(request.entry or {}), "Name": request.name})
            kind, name, new = request.kind, fold(request.name), self._writes.preview_entry(request)
        else:
            return
        names = [name] if kind in (_INTENTIONS, "service-defaults") else []
        if kind in ("proxy-defaults", "jwt-provider"):
            names = sorted(other for other_kind, other in self._entries.table.rows if other_kind == _INTENTIONS)
        with _refuse_malformed():
            for service in names:
                _validate_requirements(service, self._entries.overlay(kind, name, new))
                yield

    def _has_effect(self, request: ConfigEntryRequest) -> bool:
        is_stored = self._entries.find(request.kind, request.name) is not None
        return self._writes.has_expected_index(request) and (is_stored or request.op.startswith("upsert"))

    def _list_chains(self, kind: str, name: str, new: ConfigEntry | None) -> list[str]:
        rows = self._entries.table.rows
        if kind == "proxy-defaults":
            return sorted({entry["Name"] for key, entry in rows.items() if key[0] in _CHAIN_KINDS}) if name == "global" else []
        if kind not in (*_CHAIN_KINDS, "service-defaults"):
            return []
        referrers = {rows[key]["Name"] for key in self._chains.by_related[name] if key != (kind, name)}
        if new is not None and kind in _CHAIN_KINDS and name in list_related(new):
            referrers.add(new["Name"])
        return [name, *sorted(referrers - {name})]

    def _check_intention(self, request: IntentionRequest) -> bool:
        """Refuse an invalid intention. Return whether the request changes a stored entry."""
        if request.intention is None:
            return False
        intention = with_defaults(request.intention)
        if self._writes.writes_row(request):
            if intention.permissions or intention.source_peer or intention.source_sameness_group:
                _refuse("An intention with an ID cannot have Permissions or a remote source. Write a service-intentions entry.")
            _refuse(*_find_mistakes(intention))
            return False
        if request.op == "upsert":
            _refuse(*_find_mistakes(intention))
            if not intention.source_ns == intention.destination_ns == "default":
                _refuse('SourceNS and DestinationNS must be "default"')
            if intention.meta and intention.meta != (self._entries.find(_INTENTIONS, intention.destination_name) or {}).get(
                "Meta"
            ):
                _refuse("Meta must be omitted or unchanged. Set it in the service-intentions entry.")
        return request.is_by_name


@contextmanager
def _refuse_malformed() -> Iterator[None]:
    try:
        yield
    except (AttributeError, KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
        raise InvalidRequest(f"malformed configuration entry: {error!r}") from None


def _refuse(*mistakes: str) -> None:
    if mistakes:
        raise InvalidRequest(format_errors(list(mistakes)))


def _validate_gateway(gateway: ConfigEntry, find: FindEntry) -> None:
    owners = gateway.get("Listeners") or () if gateway["Kind"] == "ingress-gateway" else (gateway,)
    if not [service.get("Name") for owner in owners for service in owner.get("Services") or ()]:
        return
    for listener in gateway.get("Listeners") or ():
        for service in (service["Name"] for service in listener.get("Services") or ()):
            protocol = find_protocol(find, service)
            if service != "*" and protocol != listener["Protocol"]:
                raise InvalidRequest(
                    f'service "{service}" has protocol "{protocol}", which does not match defined listener protocol '
                    f'"{listener["Protocol"]}"'
                )


def _validate_requirements(service: str, find: FindEntry) -> None:
    entry = find(_INTENTIONS, service) or {}
    permissions = [permission for source in entry.get("Sources") or () for permission in source.get("Permissions") or ()]
    if permissions and (protocol := find_protocol(find, service)) not in HTTP_PROTOCOLS:
        raise InvalidRequest(
            f'service "{service}" has protocol "{protocol}", which is incompatible with L7 intentions permissions'
        )
    for part in (entry, *permissions):
        for provider in (part.get("JWT") or {}).get("Providers") or ():
            if find("jwt-provider", provider["Name"]) is None:
                raise InvalidRequest(f'the intentions of "{service}" require the jwt-provider "{provider["Name"]}" to exist')


def _validate_sources(entry: ConfigEntry) -> None:
    sources = entry.get("Sources")
    try:
        for intention in read_sources({**entry, "Sources": sources[:1]}) if isinstance(sources, list) else ():
            _refuse(*_find_mistakes(intention))
        for intention in read_sources(entry):
            _refuse(*_find_mistakes(replace(intention, meta=None)))
    except ValueError as error:
        raise InvalidRequest(f"malformed configuration entry: {error}") from None


def _find_mistakes(intention: Intention) -> Iterator[str]:
    sides = (
        ("Source", intention.source_ns, intention.source_name),
        ("Destination", intention.destination_ns, intention.destination_name),
    )
    yield from (f"{side}Name must be set" for side, _, name in sides if not name)
    for side, namespace, name in sides:
        for part, text in (("NS", namespace), ("Name", name)):
            if "*" in text and text != "*":
                yield f"{side}{part}: wildcard character '*' cannot be used with partial values"
        if namespace == "*" and name != "*":
            yield f"{side}Name: exact value cannot follow wildcard namespace"
    if len(intention.description.encode()) > 512:
        yield "Description exceeds maximum length 512"
    if len(intention.meta or {}) > 64:
        yield "Meta exceeds maximum element count 64"
    for key, value in (intention.meta or {}).items():
        if len(key.encode()) > 128:
            yield f'Meta key "{key}" exceeds maximum length 128'
        if len(value.encode()) > 512:
            yield f'Meta value for key "{key}" exceeds maximum length 512'
    if intention.action not in ("allow", "deny") and not intention.permissions:
        yield "Action must be set to 'allow' or 'deny'"
    if intention.source_type != "consul":
        yield "SourceType must be set to 'consul'"
