"""Config entries. They are stored as received; proxies and gateways interpret them."""

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from discovery.model.config_entries import SERVICE_INTENTIONS, WILDCARD
from discovery.model.discovery_chain import Chain, ChainOverrides
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.query import QueryResult, Topic
from discovery.model.redaction import HIDDEN, remove_private_keys
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_rules import INGRESS_GATEWAY, TERMINATING_GATEWAY

from .chain_check import ChainChecker, find_excess
from .discovery_chain import (
    CHAIN_KINDS,
    GLOBAL,
    HTTP_PROTOCOLS,
    PROTOCOL_KINDS,
    ConfigEntry,
    compile_chain,
    find_protocol,
    related_services,
)
from .tables import Changes, Index, NamedObject, Table, Topics

CONFIG_ENTRIES: Final = ("config-entries",)
SERVICE_DEFAULTS: Final = "service-defaults"

_JWT_PROVIDER: Final = "jwt-provider"
_MAX_DATACENTER_LENGTH: Final = 256
_INDEXES: Final = ("CreateIndex", "ModifyIndex")
_COMMON_FIELDS: Final = {"Kind": str, "Name": str, "CreateIndex": int, "ModifyIndex": int}
"""Fields of all entries, with their types."""


def kind_topic(kind: str) -> Topic:
    return ("config-kind", kind)


def entry_topic(kind: str, name: str) -> Topic:
    return ("config-entry", kind, name)


def without_indexes(entry: ConfigEntry) -> dict[str, Any]:
    return {name: value for name, value in entry.items() if name not in _INDEXES}


def name_entry(key: tuple[str, str], entry: ConfigEntry) -> list[tuple[NamedObject, object]]:
    return [(NamedObject(*key, str(entry["Name"])), entry)]


def has_expected_index(request: ConfigEntryRequest, existing: ConfigEntry | None) -> bool:
    """Return whether the check-and-set index of `request` matches the stored entry `existing`.

    The result is always true for a plain write or delete. Raises `InvalidRequest` for an unknown operation.
    """
    if request.op in ("upsert", "delete"):
        return True
    if request.op not in ("upsert-cas", "delete-cas"):
        raise InvalidRequest(f"Invalid config entry operation '{request.op}'")
    if existing is None:
        return request.op == "upsert-cas" and request.cas == 0
    return bool(existing["ModifyIndex"] == request.cas)


def _list_related(key: tuple[str, str], entry: ConfigEntry) -> set[str]:
    try:
        return related_services(entry) if key[0] in CHAIN_KINDS else set()
    except (AttributeError, TypeError):
        # An index also sees a malformed entry, which `_validate` then refuses.
        return set()


class ConfigEntries:
    """Table of config entries. The key is the entry's kind and its name in lower case."""

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self._by_related: Index[str, tuple[str, str], ConfigEntry] = Index(_list_related)
        self._by_folded_related: Index[str, tuple[str, str], ConfigEntry] = Index(
            lambda key, entry: {fold(name) for name in _list_related(key, entry) if isinstance(name, str)}
        )
        self.table: Table[tuple[str, str], ConfigEntry] = Table(changes, self._by_related, self._by_folded_related)
        self.table.list_objects = name_entry
        self._changes = changes
        self._topics = topics
        self.views: dict[str, Callable[[str], QueryResult[ConfigEntry | None]]] = {}
        """Functions that `get` calls with an entry's name, instead of returning the stored entry. The key is the entry's kind.

        A kind has such a function if clients see its entries combined with rows of other tables.
        """

    def apply(self, request: ConfigEntryRequest) -> bool:
        """Execute an operation. Return False if the index of a `cas` operation does not match."""
        key = (request.kind, fold(request.name))
        existing = self.table.rows.get(key)
        if not has_expected_index(request, existing):
            return False
        if request.op in ("delete", "delete-cas"):
            self._delete(key, request.datacenter)
            return True
        content = {"Kind": request.kind, "Name": request.name, **(request.entry or {})}
        self._put(key, without_indexes(content), existing)
        self._validate(key, request.datacenter)
        return True

    def _put(self, key: tuple[str, str], content: dict[str, Any], existing: ConfigEntry | None) -> None:
        index = self._changes.index
        if existing is not None and content == without_indexes(existing):
            return
        created = existing["CreateIndex"] if existing is not None else index
        self.table.put(key, {**content, "CreateIndex": created, "ModifyIndex": index})
        self._topics.touch(CONFIG_ENTRIES, kind_topic(key[0]), entry_topic(*key))

    def _delete(self, key: tuple[str, str], datacenter: str) -> None:
        if key in self.table.rows:
            self.table.remove(key)
            self._topics.touch(CONFIG_ENTRIES, kind_topic(key[0]))
            self._topics.delete(entry_topic(*key))
            self._validate(key, datacenter)

    def _validate(self, key: tuple[str, str], datacenter: str) -> None:
        """Refuse a change that leaves contradictory or malformed entries. The caller undoes the change."""
        try:
            self._validate_chains(key, datacenter)
            self._validate_gateway(key)
            self._validate_intentions(key)
        except (AttributeError, KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
            # The leader validates entries before it writes them to the log. A malformed one must still not stop the servers.
            raise InvalidRequest(f"malformed configuration entry: {error!r}") from None

    def _validate_chains(self, key: tuple[str, str], datacenter: str) -> None:
        """Refuse a change after which the chain of a service is invalid."""
        if key[0] in CHAIN_KINDS and key in self.table.rows:
            related_services(self.table.rows[key])
        checker = ChainChecker(self.find, datacenter)
        for service in self.list_validated_chains(*key):
            checker.validate(service)

    def list_validated_chains(self, kind: str, name: str) -> list[str]:
        """Return the services whose discovery chains must be validated after a change to this config entry.

        `name` is in lower case.
        """
        rows = self.table.rows
        if kind == "proxy-defaults":
            return sorted({entry["Name"] for key, entry in rows.items() if key[0] in CHAIN_KINDS}) if name == GLOBAL else []
        if kind not in CHAIN_KINDS and kind not in PROTOCOL_KINDS:
            return []
        return [name, *sorted({rows[key]["Name"] for key in self._by_related[name]} - {name})]

    def list_referrers(self, service: str) -> list[str]:
        """Return the services whose router, splitter or resolver names `service`, in any letter case."""
        return sorted({self.table.rows[key]["Name"] for key in self._by_folded_related[fold(service)]})

    def _validate_gateway(self, key: tuple[str, str]) -> None:
        """Refuse an ingress gateway if a listener has a different protocol than one of its services.

        This is checked only when the gateway is written, not when a service changes its protocol later.
        """
        gateway = self.table.rows.get(key)
        if gateway is None or key[0] not in (INGRESS_GATEWAY, TERMINATING_GATEWAY) or not list(list_linked_services(gateway)):
            return
        for listener in gateway.get("Listeners") or ():
            for service in (service["Name"] for service in listener.get("Services") or ()):
                protocol = find_protocol(self.find, service)
                if service != WILDCARD and protocol != listener["Protocol"]:
                    raise InvalidRequest(
                        f'service "{service}" has protocol "{protocol}", which does not match defined listener protocol '
                        f'"{listener["Protocol"]}"'
                    )

    def _validate_intentions(self, key: tuple[str, str]) -> None:
        """Refuse a change that leaves invalid intentions.

        Intentions with `Permissions` need a service with an HTTP protocol, and each JWT provider that they name must exist.
        """
        kind, name = key
        names = [name] if kind in (SERVICE_INTENTIONS, SERVICE_DEFAULTS) else []
        if kind in ("proxy-defaults", _JWT_PROVIDER):
            names = sorted(other for other_kind, other in self.table.rows if other_kind == SERVICE_INTENTIONS)
        for service in names:
            entry = self.find(SERVICE_INTENTIONS, service) or {}
            permissions = [permission for source in entry.get("Sources") or () for permission in source.get("Permissions") or ()]
            if permissions and (protocol := find_protocol(self.find, service)) not in HTTP_PROTOCOLS:
                raise InvalidRequest(
                    f'service "{service}" has protocol "{protocol}", which is incompatible with L7 intentions permissions'
                )
            for part in (entry, *permissions):
                for provider in (part.get("JWT") or {}).get("Providers") or ():
                    if self.find(_JWT_PROVIDER, provider["Name"]) is None:
                        raise InvalidRequest(
                            f'the intentions of "{service}" require the jwt-provider "{provider["Name"]}" to exist'
                        )

    def find(self, kind: str, name: str) -> ConfigEntry | None:
        """Return a config entry as it is stored. Unlike `get`, this does not hide the private key of a certificate."""
        return self.table.rows.get((kind, fold(name)))

    def get(self, kind: str, name: str) -> QueryResult[ConfigEntry | None]:
        """Return an entry as clients see it."""
        return self.views[kind](name) if kind in self.views else self.get_stored(kind, name)

    def get_stored(self, kind: str, name: str) -> QueryResult[ConfigEntry | None]:
        entry = self.find(kind, name)
        return self._topics.read(entry and hide_private_key(entry), entry_topic(kind, fold(name)))

    def chain(self, service: str, datacenter: str, overrides: ChainOverrides, trust_domain: str) -> QueryResult[Chain]:
        """Return the discovery chain of a service for clients in `datacenter`. Raises `InvalidRequest`."""
        if len(datacenter) > _MAX_DATACENTER_LENGTH:
            raise InvalidRequest(f"the datacenter has {len(datacenter)} characters, expected at most {_MAX_DATACENTER_LENGTH}")
        size = ChainChecker(self.find, datacenter).measure(service, overrides.override_protocol.lower())
        if excess := find_excess(size):
            raise InvalidRequest(f'discovery chain "{service}" {excess}; delete or shrink its router, splitters or resolvers')
        return self._topics.read(compile_chain(self.find, service, datacenter, overrides, trust_domain), CONFIG_ENTRIES)

    def list_kind(self, kind: str) -> QueryResult[list[ConfigEntry]]:
        """Return all entries of a kind. An empty `kind` selects all entries."""
        found = [
            hide_private_key(entry)
            for key, entry in sorted(self.table.rows.items(), key=lambda row: row[0])
            if kind in ("", key[0])
        ]
        return self._topics.read(found, kind_topic(kind) if kind else CONFIG_ENTRIES)

    def gateways_of(self, kind: str, service: str) -> list[str]:
        """Return the names of the gateways of `kind` whose config entries list `service`. All names are in lower case.

        Pass `*` as `service` to find the gateways that have a wildcard.
        """
        entries = sorted((name, entry) for (other, name), entry in self.table.rows.items() if other == kind)
        return [name for name, entry in entries if any(fold(given) == service for given in list_linked_services(entry))]

    def load(self, rows: Iterable[ConfigEntry]) -> None:
        """Load entries. Raises `ValueError` if a field that all entries have is missing or has another type."""
        for entry in rows:
            for name, expected in _COMMON_FIELDS.items():
                if type(entry.get(name)) is not expected:
                    raise ValueError(f"an entry has {name} {entry.get(name)!r:.40}, expected {expected.__name__}")
            self.table.load({(entry["Kind"], fold(entry["Name"])): entry})


def hide_private_key(entry: ConfigEntry) -> ConfigEntry:
    if entry["Kind"] != "inline-certificate":
        return entry
    shown = {name: remove_private_keys(value) if isinstance(value, str) else value for name, value in entry.items()}
    return {**shown, "PrivateKey": HIDDEN}


def list_linked_services(gateway: ConfigEntry) -> Iterable[str]:
    """Yield the names of the services of a gateway. An ingress gateway has a list of services for each listener."""
    for listener in gateway.get("Listeners") or () if gateway["Kind"] == INGRESS_GATEWAY else (gateway,):
        for service in listener.get("Services") or ():
            yield str(service.get("Name", ""))
