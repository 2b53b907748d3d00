"""Replicated state of peering: the peerings, their secrets and trust bundles, and one catalog for each peer."""

from collections.abc import Iterator, Mapping
from functools import partial
from hmac import compare_digest
from itertools import groupby
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold, join_host_port
from discovery.features.peering import schema as s
from discovery.model.commands import Handler
from discovery.model.mesh.config_entries import WILDCARD
from discovery.model.mesh.peers import MeshPeer, list_exported_names
from discovery.model.mesh.service_kinds import TERMINATING_GATEWAY
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import CONSUL_SERVICE
from discovery.model.snapshot_rows import ServiceRow
from discovery.state.catalog.peer_catalogs import IMPORTED_NAMES, PEER_STATUS, TRUST_BUNDLES, peer_topic
from discovery.state.catalog.reads import CatalogReads
from discovery.state.catalog.writes import SERVICES, Catalog, service_topic
from discovery.state.config_entries import CONFIG_ENTRIES
from discovery.state.containers.tables import Index, Steps, Table
from discovery.state.features import CoreTables, FeatureState, Section, table_section
from discovery.state.snapshot import Releasable, Rows, iterate_sorted
from discovery.syntax.timestamp import Timestamp

from .imports import Imports

PEERINGS: Final = ("peerings",)
"""Topic of all peerings, with their secrets and their lists of imported names."""

_CHAIN_KINDS: Final = frozenset({"service-router", "service-splitter", "service-resolver"})
_CATALOG_SECTIONS: Final = ("peer_nodes", "peer_services", "peer_checks")


class Exports(NamedTuple):
    """Sorted names of the services that a peer gets."""

    services: list[str]
    """Services whose instances are sent. A listed name need not have any."""
    mesh_services: list[str]
    """Services that the peer may call through a mesh gateway: they have proxies, a discovery chain or a terminating gateway."""

    @property
    def names(self) -> list[str]:
        return sorted({*self.services, *self.mesh_services})


def is_same_secret(given: str, stored: str) -> bool:
    """Compare two secrets in constant time. An empty secret matches nothing."""
    return compare_digest(given.encode(errors="replace"), stored.encode()) and bool(stored)


class State(FeatureState):
    """`peerings` and `secrets` have the ID of the peering as their key, and the other tables its name."""

    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self._core = core
        self._by_name: Index[str, str, s.Peering] = Index(lambda _id, row: (row.name,))
        self.peerings: Table[str, s.Peering] = Table(core.changes, self._by_name)
        self.secrets: Table[str, s.Secrets] = Table(core.changes)
        self.trust_bundles: Table[str, s.TrustBundle] = Table(core.changes)
        self.imported_names: Table[str, s.ImportedNames] = Table(core.changes)
        self.imports: Table[str, Imports] = Table(core.changes)
        self._verified_nodes: set[int] = set()

    # --- Reads --------------------------------------------------------------------------------------------------------

    def find(self, name: str) -> s.Peering | None:
        return next((self.peerings.rows[key] for key in self._by_name[name]), None)

    def find_open(self, peering_id: str) -> s.Peering | None:
        """Return a peering by its ID, unless it is deleted or terminated."""
        peering = self.peerings.rows.get(peering_id)
        return peering if peering is not None and peering.state != s.TERMINATED else None

    def get_secrets(self, peering_id: str) -> s.Secrets:
        """Return the secrets of a peering. They are empty if it is deleted or terminated."""
        return (self.find_open(peering_id) and self.secrets.rows.get(peering_id)) or s.Secrets(peering_id)

    def list_peerings(self) -> QueryResult[list[s.Peering]]:
        return self._core.topics.read(sorted(self.peerings.rows.values(), key=lambda row: row.name), PEERINGS)

    def list_trust_bundles(self) -> QueryResult[list[s.TrustBundle]]:
        rows = self.trust_bundles.rows
        return self._core.topics.read([rows[name] for name in sorted(rows)], TRUST_BUNDLES)

    def list_mesh_peers(self, *, with_exports: bool) -> QueryResult[list[MeshPeer]]:
        peers = []
        topics: list[Topic] = [TRUST_BUNDLES]
        for bundle in self.list_trust_bundles().value:
            services = []
            if with_exports:
                exports = self.list_exports(bundle.peer_name)
                services = exports.value.mesh_services
                topics += exports.topics
            peers.append(
                MeshPeer(name=bundle.peer_name, trust_domain=bundle.trust_domain, roots=bundle.root_pems, services=services)
            )
        return self._core.topics.read(peers, *dict.fromkeys(topics))

    def list_imported_names(self) -> Mapping[str, list[str]]:
        return {name: row.names for name, row in self.imported_names.rows.items()}

    def list_imported(self, peer_name: str) -> list[str]:
        """Return the sorted names that a peer has last listed as its exports."""
        row = self.imported_names.rows.get(peer_name)
        return row.names if row is not None else []

    def find_catalog(self, peer_name: str) -> Catalog | None:
        imports = self.imports.rows.get(peer_name)
        return imports.catalog if imports is not None else None

    def find_last_contact(self, peer_name: str) -> str:
        peering = self.find(peer_name)
        is_silent = peering is not None and peering.state not in (s.ACTIVE, s.TERMINATED)
        return str(peering.last_contact) if is_silent and peering and peering.last_contact else ""

    def list_server_addresses(self) -> QueryResult[list[str]]:
        """Return the addresses at which a peer reaches the local servers. A node's WAN address is preferred."""
        catalog = self._core.catalog
        addresses: list[str] = []
        for key in catalog.services.by_name[CONSUL_SERVICE]:
            node = catalog.nodes.rows[key[0]]
            port = (catalog.services.rows[key].meta or {}).get("grpc_tls_port", "")
            if port.isdecimal():
                addresses.append(join_host_port((node.tagged_addresses or {}).get("wan") or node.address, int(port)))
        return self._core.topics.read(addresses, service_topic(CONSUL_SERVICE))

    def list_exports(self, peer_name: str) -> QueryResult[Exports]:
        """Return what the entry `exported-services` gives to a peer. An unknown or terminated peer gets nothing.

        `*` stands for all local services that are neither proxies nor gateways, and for all discovery chains. Services with
        the name `consul` or `*` are never exported.
        """
        core = self._core
        peering = self.find(peer_name)
        listed = list_exported_names(core.config_entries.find, peer_name)
        if peering is None or peering.state == s.TERMINATED or not listed:
            return core.topics.read(Exports([], []), PEERINGS, CONFIG_ENTRIES)
        entries = core.config_entries.table.rows
        instances = core.catalog.services
        chains = {name: str(entries[kind, name]["Name"]) for kind, name in sorted(entries) if kind in _CHAIN_KINDS}
        names = {fold(name): name for name in listed}
        mesh_names: dict[str, str] = {}
        if names.pop(WILDCARD, None):
            mesh_names = chains.copy()
            for name in instances.by_name:
                if plain := next((row for key in instances.by_name[name] if not (row := instances.rows[key]).kind), None):
                    names[name] = plain.service
        linked = {
            fold(service["Name"])
            for (kind, _), gateway in entries.items()
            if kind == TERMINATING_GATEWAY
            for service in gateway.get("Services") or ()
        }
        reads = CatalogReads(core.catalog, core.topics, core.config_entries)
        for name, spelling in names.items():
            is_linked = name in linked or (WILDCARD in linked and reads.matches_wildcard(TERMINATING_GATEWAY, name))
            if name in chains or instances.by_connect_name[name] or is_linked:
                mesh_names[name] = spelling
        found = (sorted(each[name] for name in each if name not in (CONSUL_SERVICE, WILDCARD)) for each in (names, mesh_names))
        return core.topics.read(Exports(*found), PEERINGS, CONFIG_ENTRIES, SERVICES)

    # --- Commands -----------------------------------------------------------------------------------------------------

    def handlers(self) -> list[Handler]:
        return [
            s.TokenCreation.handled_by(self._create_token),
            s.Establishment.handled_by(self._establish),
            s.SecretExchange.handled_by(self._exchange_secret),
            s.SecretPromotion.handled_by(self._promote_secret),
            s.PeeringEnd.handled_by(self._end),
            s.ServiceImport.handled_by(self._import_service),
            s.ListImport.handled_by(self._import_list),
            s.TrustBundleImport.handled_by(self._import_trust_bundle),
            s.AddressImport.handled_by(self._import_addresses),
            s.ContactChange.handled_by(self._change_contact),
        ]

    def find_in_role(self, name: str, *, is_dialer: bool) -> s.Peering | None:
        """Return the peering with this name, if there is one. Raises `InvalidRequest` if it has the other role."""
        existing = self.find(name)
        if existing is None or existing.is_dialer == is_dialer:
            return existing
        role = "was established with a token of the other cluster" if existing.is_dialer else "has generated a token"
        raise InvalidRequest(f'cannot create peering with name: "{name}"; a peering with this name {role}. Delete it first')

    def _put(self, peering: s.Peering) -> None:
        old = self.peerings.rows.get(peering.id)
        index = self.changes.index
        if old is None:
            self.imports.put(peering.name, Imports(self.changes, self._core.topics, peering.name))
        elif replace(peering, create_index=old.create_index, modify_index=old.modify_index) == old:
            return
        silent_since = self.find_last_contact(peering.name)
        self.peerings.put(peering.id, replace(peering, create_index=old.create_index if old else index, modify_index=index))
        self._core.topics.touch(PEERINGS)
        if self.find_last_contact(peering.name) != silent_since:
            self.imports.rows[peering.name].topics.touch_status()

    def _put_secrets(self, secrets: s.Secrets) -> None:
        self.secrets.put(secrets.id, secrets)
        self.peerings.put(secrets.id, replace(self.peerings.rows[secrets.id], modify_index=self.changes.index))
        self._core.topics.touch(PEERINGS)

    def _create_token(self, command: s.TokenCreation) -> str:
        peering = self.find_in_role(command.name, is_dialer=False)
        if peering is None:
            self._put(peering := s.Peering(id=command.id, name=command.name, meta=command.meta, state=s.PENDING))
        elif peering.state == s.TERMINATED:
            self._put(replace(peering, state=s.PENDING))
        self._put_secrets(replace(self.get_secrets(peering.id), establishment=command.secret))
        return peering.id

    def _establish(self, command: s.Establishment) -> None:
        peering = command.peering
        old = self.find_in_role(command.peering.name, is_dialer=True)
        if not command.secret:
            if old is None:
                self._put(replace(peering, state=s.PENDING))
            return
        peering = replace(peering, state=s.ESTABLISHING)
        if old is not None:
            is_active = old.state == s.ACTIVE and old.peer_id == peering.peer_id
            peering = replace(peering, id=old.id, last_contact=old.last_contact, state=s.ACTIVE if is_active else s.ESTABLISHING)
        self._put(peering)
        self._put_secrets(s.Secrets(peering.id, active=command.secret))

    def _exchange_secret(self, command: s.SecretExchange) -> bool:
        secrets = self.get_secrets(command.id)
        if is_valid := is_same_secret(command.establishment, secrets.establishment):
            self._put_secrets(replace(secrets, establishment="", pending=command.pending))
        return is_valid

    def _promote_secret(self, command: s.SecretPromotion) -> bool:
        secrets = self.get_secrets(command.id)
        if is_same_secret(command.secret, secrets.pending):
            self._put_secrets(secrets := replace(secrets, pending="", active=command.secret))
        return is_same_secret(command.secret, secrets.active)

    def _end(self, command: s.PeeringEnd) -> None:
        peering = self.peerings.rows.get(command.id)
        if peering is None:
            return
        name = peering.name
        imports = self.imports.rows[peering.name]
        imports.topics.drop()
        self.changes.garbage.append(imports.catalog.release())
        self.imports.put(name, Imports(self.changes, self._core.topics, name))
        self.secrets.remove(peering.id)
        self.imported_names.remove(name)
        self._core.topics.touch(IMPORTED_NAMES)
        if name in self.trust_bundles.rows:
            self.trust_bundles.remove(name)
            self._core.topics.touch(TRUST_BUNDLES)
        if not command.is_deletion:
            self._put(replace(peering, state=s.TERMINATED, error="", last_contact=None))
            return
        self.peerings.remove(peering.id)
        self.imports.remove(name)
        self._core.topics.touch(PEERINGS)
        self._core.topics.allow_reaping(peer_topic(name, PEER_STATUS))

    def _import_service(self, command: s.ServiceImport) -> Steps[None]:
        if peering := self.find_open(command.id):
            yield from self.imports.rows[peering.name].replace_service(command.service, command.instances)

    def _import_list(self, command: s.ListImport) -> Steps[None]:
        if peering := self.find_open(command.id):
            yield from self.imports.rows[peering.name].keep_only(command.names)
            if (names := sorted(set(command.names))) != self.list_imported(peering.name):
                self.imported_names.put(peering.name, s.ImportedNames(peering.name, names))
                self._core.topics.touch(PEERINGS, IMPORTED_NAMES)

    def _import_trust_bundle(self, command: s.TrustBundleImport) -> None:
        if not (peering := self.find_open(command.id)):
            return
        bundle = s.TrustBundle(peer_name=peering.name, trust_domain=command.trust_domain, root_pems=command.root_pems)
        for other in self.trust_bundles.rows.values():
            if other.peer_name != peering.name and fold(other.trust_domain) == fold(bundle.trust_domain):
                # The peer reads this text, so it does not name the other peer.
                raise InvalidRequest(f'another peer has the trust domain "{bundle.trust_domain}"')
        if bundle != self.trust_bundles.rows.get(peering.name):
            self.trust_bundles.put(peering.name, bundle)
            self._core.topics.touch(TRUST_BUNDLES)
        self._put(replace(peering, peer_ca_pems=command.root_pems))

    def _import_addresses(self, command: s.AddressImport) -> None:
        if (peering := self.find_open(command.id)) and peering.is_dialer:
            self._put(replace(peering, peer_server_addresses=command.addresses))

    def _change_contact(self, command: s.ContactChange) -> None:
        if peering := self.find_open(command.id):
            self._put(
                replace(
                    peering,
                    state=s.ACTIVE if command.is_connected else s.FAILING,
                    last_contact=Timestamp(command.last_contact) or peering.last_contact,
                    error=command.error,
                    remote=command.remote or peering.remote,
                )
            )

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    def sections(self) -> Mapping[str, Section]:
        return {
            "peerings": Section(self.peerings, self._load_peerings),
            "peering_secrets": table_section(self.secrets, lambda row: row.id),
            "peer_trust_bundles": table_section(self.trust_bundles, lambda row: row.peer_name),
            "peer_service_names": table_section(self.imported_names, lambda row: row.peer_name),
        }

    def _load_peerings(self, rows: list[s.Peering]) -> None:
        for row in rows:
            if row.id in self.peerings.rows or row.name in self.imports.rows or not row.name:
                raise ValueError(f'peering "{row.name}" has no name, or the name or ID of another one')
            self.peerings.load({row.id: row})
            self.imports.load({row.name: Imports(self.changes, self._core.topics, row.name)})

    def capture(self) -> tuple[Mapping[str, Rows], list[Releasable]]:
        sections, views = super().capture()
        catalogs = [self.imports.rows[name].catalog for name in sorted(self.imports.rows)]
        services = [dict(catalog.services.rows) for catalog in catalogs]
        return {
            **sections,
            "peer_nodes": partial(_iterate_rows, [dict(catalog.nodes.rows) for catalog in catalogs]),
            "peer_services": lambda: (ServiceRow(key[0], rows[key]) for rows in services for key in iterate_sorted(rows)),
            "peer_checks": partial(_iterate_rows, [dict(catalog.checks.rows) for catalog in catalogs]),
        }, views

    def load(self, section: str, rows: list[Any]) -> None:
        if section not in _CATALOG_SECTIONS:
            super().load(section, rows)
            return
        for catalog, group in groupby(rows, self._require_catalog):
            if section == "peer_services":
                catalog.load_services((row.node, row.service) for row in group)
            else:
                (catalog.load_nodes if section == "peer_nodes" else catalog.load_checks)(group)

    def verify(self, section: str, rows: list[Any]) -> None:
        if section not in _CATALOG_SECTIONS:
            super().verify(section, rows)
            return
        for row in rows:
            node = hash((self._require_catalog(row), fold(row.node)))
            if section == "peer_nodes":
                self._verified_nodes.add(node)
            elif node not in self._verified_nodes:
                raise ValueError(f'node "{row.node}" is missing')

    def _require_catalog(self, row: Any) -> Catalog:
        name = (row.service if isinstance(row, ServiceRow) else row).peer_name
        if (catalog := self.find_catalog(name)) is None:
            raise ValueError(f'peering "{name}" is missing')
        return catalog

    def estimate_memory(self) -> Mapping[str, int]:
        # The charge is an upper bound. Typical imports use about half of it.
        peers = {f"peer:{name}": imports.size_bytes // 2 for name, imports in self.imports.rows.items()}
        return {**super().estimate_memory(), **peers}

    def release(self) -> Iterator[None]:
        while self.imports.rows:
            yield from self.imports.rows.popitem()[1].catalog.release()

    @property
    def large_bytes(self) -> int:
        return sum(imports.size_bytes for imports in self.imports.rows.values())


def _iterate_rows(tables: list[dict[Any, Any]]) -> Iterator[Any]:
    return (rows[key] for rows in tables for key in iterate_sorted(rows))
