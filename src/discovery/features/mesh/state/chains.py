"""Discovery chains of the stored config entries, and an index of the services that refer to each other."""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh.chains.checker import ChainChecker, find_excess
from discovery.features.mesh.chains.compiler import compile_chain, related_services
from discovery.features.mesh.chains.records import Chain, ChainOverrides
from discovery.model.mesh.config_entries import CHAIN_KINDS, GLOBAL, MALFORMED_ERRORS, PROTOCOL_KINDS, ConfigEntry, FindEntry
from discovery.model.query_results import QueryResult
from discovery.state.config_entries import ConfigEntries
from discovery.state.containers.tables import Index

_MAX_DATACENTER_LENGTH: Final = 256


def _list_related(key: tuple[str, str], entry: ConfigEntry) -> set[str]:
    try:
        return related_services(entry) if key[0] in CHAIN_KINDS else set()
    except AttributeError, TypeError:
        # A snapshot may have a malformed entry.
        return set()


class Chains:
    """Reads that follow the references between routers, splitters and resolvers."""

    def __init__(self, entries: ConfigEntries) -> None:
        self.entries = entries
        self.by_related: Index[str, tuple[str, str], ConfigEntry] = Index(_list_related)
        """Keys of the entries that refer to a service, by its name as they spell it."""
        entries.table.observers.append(self.by_related.update)
        entries.references |= dict.fromkeys(CHAIN_KINDS, related_services)

    def list_validated_chains(self, kind: str, name: str) -> list[str]:
        """Return the services whose discovery chains must be validated after a change to this config entry.

        `name` is in lower case.
        """
        rows = self.entries.table.rows
        if kind == "proxy-defaults":
            return sorted({entry["Name"] for key, entry in rows.items() if key[0] in CHAIN_KINDS}) if name == GLOBAL else []
        if kind not in CHAIN_KINDS and kind not in PROTOCOL_KINDS:
            return []
        return [name, *sorted({rows[key]["Name"] for key in self.by_related[name]} - {name})]

    def list_referrers(self, service: str) -> list[str]:
        """Return the services whose router, splitter or resolver names `service`, in any letter case."""
        keys = (key for kind in CHAIN_KINDS for key in self.entries.by_reference[kind, fold(service)])
        return sorted({self.entries.table.rows[key]["Name"] for key in keys})

    def compile(self, service: str, datacenter: str, overrides: ChainOverrides, trust_domain: str) -> QueryResult[Chain]:
        """Return the discovery chain of a service for clients in `datacenter`. Raises `InvalidRequest`."""
        reader = self.entries.create_reader()
        return reader.finish(compile_checked(reader.find, service, datacenter, overrides, trust_domain))


def compile_checked(find: FindEntry, service: str, datacenter: str, overrides: ChainOverrides, trust_domain: str) -> Chain:
    """Compile a chain of stored entries. Raises `InvalidRequest` if it is too large or an entry is malformed."""
    if len(datacenter) > _MAX_DATACENTER_LENGTH:
        raise InvalidRequest(f"the datacenter has {len(datacenter)} characters, expected at most {_MAX_DATACENTER_LENGTH}")
    try:
        size = ChainChecker(find, datacenter).measure(service, overrides.override_protocol.lower())
        if excess := find_excess(size):
            raise InvalidRequest(f'discovery chain "{service}" {excess}; delete or shrink its router, splitters or resolvers')
        return compile_chain(find, service, datacenter, overrides, trust_domain)
    except MALFORMED_ERRORS as error:
        raise InvalidRequest(f'discovery chain "{service}" has a malformed entry ({error!r:.300}), write it again') from None
