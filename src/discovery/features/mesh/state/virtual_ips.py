"""Changes of the virtual IPs, and the comparison from which the leader derives them. Pure.

The table is disposable: the comparison of states ignores it, and a data directory may be missing it while those of other servers
have it. So the leader chooses all addresses, and a change applies only to the version of the table for which it was planned. A
server thus has the leader's table, or none. Older releases apply the same commands, so another form would end the rollback.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold, parse_ip
from discovery.features.mesh.schema import VIRTUAL_NETWORK, VirtualIpChange, VirtualIpCursor
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS, WILDCARD, ConfigEntry
from discovery.model.mesh.service_kinds import CONNECT_PROXY, TERMINATING_GATEWAY
from discovery.model.mesh.virtual_ips import VirtualIp, virtual_ip_key
from discovery.model.query_results import QueryResult
from discovery.model.records import NodeService
from discovery.state.catalog.services import connect_name
from discovery.state.catalog.virtual_ips import VIRTUAL_IPS, VIRTUAL_TAGS, virtual_ip_topic
from discovery.state.config_entries import list_linked_services
from discovery.state.containers.tables import Steps, Table
from discovery.state.features import CoreTables, Section, table_section

from .intentions import Intentions

ADDRESS_COUNT = VIRTUAL_NETWORK.num_addresses - 2
BATCH_SIZE: Final = 256
"""Number of services that are compared in one step."""

_CURSOR_KEY: Final = "cursor"
_ENTRY_KINDS: Final = ("service-defaults", "service-resolver", "service-router", "service-splitter", SERVICE_INTENTIONS)
"""Kinds of entries that give their service an address."""


def parse_manual_ip(text: str) -> str:
    """Return the canonical form of an IP address. Raises `InvalidRequest`.

    Two spellings of one address must be recognized as equal, because Envoy rejects a listener in which two services share it.
    """
    try:
        address = parse_ip(text if "%" not in text else "")
    except ValueError:
        raise InvalidRequest(f"failed to parse the provided IP address {text!r:.80}") from None
    if address in VIRTUAL_NETWORK:
        raise InvalidRequest(f"the servers assign the addresses of {VIRTUAL_NETWORK}, expected another one than {address}")
    return str(address)


class VirtualIps:
    """Table of the virtual IPs, and the cursor from which the next address is assigned."""

    def __init__(self, core: CoreTables) -> None:
        self.table = core.catalog.virtual_ips
        self._cursor: Table[str, VirtualIpCursor] = Table(core.changes)
        self._core = core

    @property
    def cursor(self) -> VirtualIpCursor:
        return self._cursor.rows.get(_CURSOR_KEY, VirtualIpCursor())

    def sections(self) -> dict[str, Section]:
        return {
            "virtual_ips": table_section(self.table, lambda row: row.key),
            "virtual_ip_cursor": table_section(self._cursor, lambda _row: _CURSOR_KEY),
        }

    def take_over(self, replaced: VirtualIps) -> None:
        """Advance the restored cursor past the addresses that were issued since the backup. Clients may still use them."""
        # The table gets a new version, because a change that was planned before the restore must not apply to it.
        version = self._core.changes.index if self.cursor.version else 0
        if issued := max(self.cursor.issued, replaced.cursor.issued):
            self._cursor.revert(_CURSOR_KEY, VirtualIpCursor(issued, version))

    def list_all(self, peer: str | None = None) -> QueryResult[list[VirtualIp]]:
        """Return all rows, or those of one cluster peer. The empty name stands for this cluster."""
        rows = (self.table.rows[name] for name in sorted(self.table.rows))
        return self._core.topics.read([row for row in rows if peer in (None, row.peer)], VIRTUAL_IPS)

    def apply(self, command: VirtualIpChange) -> Steps[bool]:
        """Execute a change. Return False if it was planned for another version of the table."""
        if command.version not in (0, self.cursor.version):
            return False
        rows: dict[str, VirtualIp | None] = dict.fromkeys(command.released if command.version else self.table.rows)
        rows.update((row.key, row) for row in command.rows)
        for name, row in rows.items():
            yield from self._set_row(name, row, is_repeated=not command.version)
        self._cursor.put(_CURSOR_KEY, VirtualIpCursor(issued=command.issued, version=self._core.changes.index))
        return True

    def _set_row(self, name: str, row: VirtualIp | None, *, is_repeated: bool) -> Steps[None]:
        """Store a row, or remove it if `row` is None.

        With `is_repeated`, even an equal row counts as changed, so that reads of it return the same index on all servers.
        """
        topics = self._core.topics
        services = self._core.catalog.services
        old = None if is_repeated and row is not None else self.table.rows.get(name)
        versions = [each for each in (old, row) if each is not None]
        is_changed = len(versions) == 1
        if row is None:
            self.table.remove(name)
            # A cluster peer could list ever new names, and each would leave a tombstone.
            (topics.forget if old is not None and old.peer else topics.delete)(virtual_ip_topic(name))
            topics.touch(VIRTUAL_IPS)
        else:
            self.table.put(name, row)
            if old is None or replace(old, gateways=row.gateways) != row:
                topics.touch(VIRTUAL_IPS, virtual_ip_topic(name))
        keys = list(services.by_connect_name[name]) if is_changed else []
        if is_changed or len({replace(each, manual=()) for each in versions}) > 1:
            keys += [key for each in versions for gateway in each.gateways for key in services.by_name[gateway]]
        for key in keys:
            topics.touch(VIRTUAL_TAGS)
            self._core.catalog.touch_service(key)
            yield
        yield

    def plan_repetition(self) -> VirtualIpChange:
        """Return the command that replaces the table of every server by this one."""
        return VirtualIpChange(0, self.cursor.issued, self.list_all().value, [])

    def plan_manual(self, service: str, addresses: Sequence[str]) -> VirtualIpChange | None:
        """Return the command that sets the manual addresses of a service, or None if the service has no virtual IP.

        The command's first row is that of the service. The other rows are those of the services that lose one of the addresses.
        """
        name = fold(service)
        rows = self.table.rows
        taken = set(addresses)
        if name not in rows:
            return None
        others = sorted({other for address in taken for other in self.table.by_address[address]} - {name})
        changed = [replace(rows[each], manual=tuple(sorted(set(rows[each].manual) - taken))) for each in others]
        return self.plan([replace(rows[name], manual=tuple(sorted(taken))), *changed], [], self.cursor.issued)

    def plan(self, rows: list[VirtualIp], released: list[str], issued: int) -> VirtualIpChange:
        return VirtualIpChange(self.cursor.version, issued, rows, released)

    def compare_with(self, intentions: Intentions) -> Comparison:
        return Comparison(self, self._core, intentions)


class Comparison:
    """Search for rows of virtual IPs that do not match the instances, entries and intentions that refer to services.

    It observes these tables, and queues the name of each service that a change concerns. `compare` works through that queue. Each
    server has its own comparison, which is not replicated.
    """

    def __init__(self, virtual_ips: VirtualIps, core: CoreTables, intentions: Intentions) -> None:
        self.virtual_ips = virtual_ips
        self._services = core.catalog.services
        self._entries = core.config_entries.table
        self._intentions = intentions
        names = (name for kind, name in self._entries.rows if kind in _ENTRY_KINDS)
        pending = dict.fromkeys((*self._services.by_connect_name, *names, *intentions.destinations(), *virtual_ips.table.rows))
        self._pending: dict[str, None] = pending
        """Folded names of the services whose row may be wrong, oldest first."""
        self._changed_gateways = {name for kind, name in self._entries.rows if kind == TERMINATING_GATEWAY}
        self._linked: dict[str, dict[str, str]] = {}
        """Services of each terminating gateway: their spelling by their folded name."""
        self._imported_lists: Mapping[str, list[str]] = {}
        self._imported: dict[str, tuple[str, str]] = {}
        """Name and peer of each imported service, by its key."""
        # Observers also see rows that are rejected and undone, so they must not interpret an entry.
        self._services.observers.append(partial(_notice_instance, pending))
        self._entries.observers.append(partial(_notice_entry, pending, self._changed_gateways))
        virtual_ips.table.observers.append(lambda name, _old, _new: pending.setdefault(name))
        intentions.table.observers.append(
            lambda _id, *rows: pending.update((fold(row.destination_name), None) for row in rows if row is not None)
        )

    @property
    def has_work(self) -> bool:
        """Whether the table may be wrong."""
        return bool(self._pending or self._changed_gateways)

    def set_imports(self, lists: Mapping[str, list[str]]) -> None:
        """Record the services of each cluster peer. Each has an address while it is listed, even without instances."""
        if lists != self._imported_lists:
            imported = {virtual_ip_key(name, peer): (name, peer) for peer, names in lists.items() for name in names}
            self._pending.update((key, None) for key, _ in sorted(imported.items() ^ self._imported.items()))
            self._imported_lists = lists
            self._imported = imported

    def count_steps(self) -> int:
        """Return the number of calls of `compare` after which all current changes are handled, if its commands are applied."""
        self._read_gateways()
        return 2 * -(-len(self._pending) // BATCH_SIZE)

    def compare(self) -> VirtualIpChange | None:
        """Compare some services, and return the command that corrects their rows. They are compared again by the next call."""
        self._read_gateways()
        rows = []
        released = []
        issued = self.virtual_ips.cursor.issued
        for name in list(islice(self._pending, BATCH_SIZE)):
            old = self.virtual_ips.table.rows.get(name)
            gateways = tuple(sorted(gateway for gateway, linked in self._linked.items() if name in linked))
            spelling, peer = self._imported.get(name) or (self._find_spelling(name, gateways, old.name if old else ""), "")
            if not spelling and old is not None:
                released.append(name)
            elif spelling and old is None:
                issued, address = self._find_free_address(issued)
                rows.append(VirtualIp(spelling, address, gateways=gateways, peer=peer))
            elif old is not None and (old.name, old.gateways) != (spelling, gateways):
                rows.append(replace(old, name=spelling, gateways=gateways))
            else:
                del self._pending[name]
        return self.virtual_ips.plan(rows, released, issued) if rows or released else None

    def _read_gateways(self) -> None:
        for gateway in sorted(self._changed_gateways):
            old = self._linked.pop(gateway, {})
            if (entry := self._entries.rows.get((TERMINATING_GATEWAY, gateway))) is not None:
                self._linked[gateway] = {fold(name): name for name in list_linked_services(entry)}
            changed = old.items() ^ self._linked.get(gateway, {}).items()
            self._pending.update((name, None) for name, _ in sorted(changed))
        self._changed_gateways.clear()

    def _find_spelling(self, name: str, gateways: Sequence[str], present: str) -> str:
        """Return the name of a service as its certificates have it, or an empty text if nothing refers to the service."""
        if name in ("", WILDCARD):
            return ""
        instances = (self._services.rows[key] for key in self._services.by_connect_name[name])
        linked = (self._linked[gateway][name] for gateway in gateways)
        for spellings in (map(_spell_destination, instances), linked, self._spell_in_entries(name)):
            others = set()
            for spelling in spellings:
                if spelling == present:
                    return present
                others.add(spelling)
            if others:
                return min(others)
        return ""

    def _spell_in_entries(self, name: str) -> Iterator[str]:
        yield from (entry["Name"] for kind in _ENTRY_KINDS if (entry := self._entries.rows.get((kind, name))))
        yield from (row.destination_name for row in self._intentions.with_id(name))

    def _find_free_address(self, issued: int) -> tuple[int, str]:
        """Return the next count of issued addresses, and its address. Released ones return only after all others."""
        while self.virtual_ips.table.by_address[address := str(VIRTUAL_NETWORK[issued % ADDRESS_COUNT + 1])]:
            issued += 1
        return issued + 1, address


def _spell_destination(service: NodeService) -> str:
    return service.proxy.destination_service_name if service.kind == CONNECT_PROXY else service.service


def _notice_instance(pending: dict[str, None], _key: object, old: NodeService | None, new: NodeService | None) -> None:
    for service in (old, new):
        if service is not None and (name := connect_name(service)):
            pending[name] = None


def _notice_entry(
    pending: dict[str, None], gateways: set[str], key: tuple[str, str], old: ConfigEntry | None, new: ConfigEntry | None
) -> None:
    kind, name = key
    if kind == TERMINATING_GATEWAY:
        gateways.add(name)
    elif kind in _ENTRY_KINDS and (old is None or new is None or old.get("Name") != new.get("Name")):
        # Only the existence and the spelling of such an entry matter.
        pending[name] = None
