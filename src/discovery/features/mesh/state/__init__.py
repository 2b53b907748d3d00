"""Tables of the mesh. Pure. The table of the config entries is in the core, which reads it. Only the mesh changes it."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, Final, Self

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.mesh.schema import (
    CaChange,
    CaSerial,
    ConfigEntryChange,
    IntentionChange,
    MeshConfiguration,
    ReplicationStart,
    VaultCaChange,
    VirtualIpChange,
)
from discovery.model.commands import Handler
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS, ConfigEntry
from discovery.model.query_results import QueryResult
from discovery.state.config_entries import CONFIG_ENTRIES
from discovery.state.containers.tables import Table
from discovery.state.features import CoreTables, FeatureState, Section, table_section
from discovery.state.growth import Watermark

from .api_gateways import COMPUTED_KINDS, ApiGateways
from .chains import Chains
from .connect_ca import ConnectCa
from .intentions import INTENTIONS, Intentions, fits_in_entry
from .service_intentions import ServiceIntentions
from .virtual_ips import Comparison, VirtualIps

_SOURCE_KEY: Final = "datacenter"


class State(FeatureState):
    """CA, intentions, config entries and virtual IPs."""

    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self.connect_ca = ConnectCa(core.changes, core.topics)
        self.intentions = Intentions(core.changes, core.topics, core.config_entries)
        self.virtual_ips = VirtualIps(core)
        self._topics = core.topics
        self._entries = core.config_entries
        self.chains = Chains(core.config_entries)
        self.writes = ServiceIntentions(core.topics, core.config_entries, self.intentions)
        self.api_gateways = ApiGateways(core.config_entries)
        self._source: Table[str, str] = Table(core.changes)

    def handlers(self) -> list[Handler]:
        return [
            ConfigEntryChange.handled_by(lambda command: self.writes.apply_entry(command.request)),
            IntentionChange.handled_by(lambda command: self.writes.apply_intention(command.request)),
            ReplicationStart.handled_by(lambda command: self._source.put(_SOURCE_KEY, command.datacenter)),
            CaChange.handled_by(self.connect_ca.apply),
            VaultCaChange.handled_by(self.connect_ca.apply),
            CaSerial.handled_by(self.connect_ca.next_serial),
            VirtualIpChange.handled_by(self.virtual_ips.apply),
        ]

    def find_watermark(self, command: object) -> Watermark | None:
        if isinstance(command, ConfigEntryChange | IntentionChange) and command.is_essential:
            return self.writes.find_watermark(command.request)
        return None

    def sections(self) -> Mapping[str, Section]:
        return {
            "config_entries": Section(self._entries.table, self._entries.load),
            "intentions": table_section(self.intentions.table, lambda row: row.id),
            "replication_source": table_section(self._source, lambda _row: _SOURCE_KEY),
            **self.connect_ca.sections(),
            **self.virtual_ips.sections(),
        }

    def verify(self, section: str, rows: list[Any]) -> None:
        self.sections()[section].verify(rows)

    def take_over(self, replaced: Self, unix_seconds: float) -> Iterator[None]:
        self.virtual_ips.take_over(replaced.virtual_ips)
        return iter(())

    @cached_property
    def virtual_ip_comparison(self) -> Comparison:
        """This server's search for wrong virtual IPs. It observes the tables from its first use."""
        return self.virtual_ips.compare_with(self.intentions)

    @property
    def replication_source(self) -> str:
        """Datacenter from which the entries and intentions were first copied. Empty: all were written in this one."""
        return self._source.rows.get(_SOURCE_KEY, "")

    def list_entries(self, kind: str) -> QueryResult[list[ConfigEntry]]:
        """Return the entries of a kind as clients see them. An empty `kind` selects all stored entries."""
        if kind in COMPUTED_KINDS:
            return self.api_gateways.list_kind(kind)
        return self.writes.list_all() if kind == SERVICE_INTENTIONS else self._entries.list_kind(kind)

    def list_all_kinds(self) -> QueryResult[list[ConfigEntry]]:
        """Return all stored entries. Consul's secondary datacenters wait on this list, also for the intentions with an ID."""
        return self._topics.read(self.list_entries("").value, CONFIG_ENTRIES, INTENTIONS)

    def list_entry_names(self, name: str) -> QueryResult[list[dict[str, str]]]:
        """Return `Kind` and `Name` of the entries with this name, or of all if it is empty, in no particular order."""
        names = {key: entry["Name"] for key, entry in self._entries.table.rows.items()}
        for row in filter(fits_in_entry, self.intentions.table.rows.values()):
            names.setdefault((SERVICE_INTENTIONS, fold(row.destination_name)), row.destination_name)
        wanted = fold(name)
        found = [{"Kind": kind, "Name": stored} for (kind, folded), stored in names.items() if wanted in ("", folded)]
        return self._topics.read(found, CONFIG_ENTRIES, INTENTIONS)

    def read_configuration(self) -> QueryResult[MeshConfiguration]:
        """Return all stored entries and all intentions. The entries have their private keys, which gateways need everywhere."""
        rows = self._entries.table.rows
        intentions = self.intentions.list_all()
        entries = self._topics.read([rows[key] for key in sorted(rows)], CONFIG_ENTRIES)
        plain = [replace(each, jwt=None) for each in intentions.value]
        both = MeshConfiguration(entries=list(map(dict, entries.value)), intentions=plain)
        return QueryResult(max(entries.index, intentions.index), both, (*entries.topics, *intentions.topics))
