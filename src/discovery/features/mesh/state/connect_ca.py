"""Tables of the CA: its certificates, and its settings with the private key."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.features.mesh.schema import CaChange, CaRoot, CaSerial, StoredCa
from discovery.model.query_results import QueryResult
from discovery.state.containers.tables import Changes, Table, Topics
from discovery.state.features import Section, table_section

ROOTS: Final = ("ca-roots",)
SETTINGS: Final = ("ca-settings",)
_KEY: Final = "authority"


class ConnectCa:
    """Tables of the CA. Both are empty until the CA is created."""

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self._roots: Table[str, CaRoot] = Table(changes)
        self._ca: Table[str, StoredCa] = Table(changes)
        self._changes = changes
        self._topics = topics

    def apply(self, command: CaChange) -> None:
        """Replace the settings, the key and all roots.

        Raises `RequestFailed` if the CA has changed since the leader read it.
        """
        existing = self._ca.rows.get(_KEY)
        if (existing.version if existing is not None else 0) != command.expected_version:
            raise RequestFailed("could not atomically update roots and config")
        index = self._changes.index
        ca = replace(command.ca, create_index=index, modify_index=index, version=index)
        if existing is not None:
            ca = replace(ca, create_index=existing.create_index)
            with_old_key = replace(
                ca, private_key=existing.private_key, modify_index=existing.modify_index, version=existing.version
            )
            if with_old_key == existing:
                ca = replace(ca, modify_index=existing.modify_index)
        self._ca.put(_KEY, ca)
        self._topics.touch(SETTINGS)
        self._replace_roots({root.id: root for root in command.roots})

    def _replace_roots(self, roots: Mapping[str, CaRoot]) -> None:
        index = self._changes.index
        has_changed = False
        for root_id in sorted(self._roots.rows.keys() - roots.keys()):
            self._roots.remove(root_id)
            has_changed = True
        for root_id, root in roots.items():
            existing = self._roots.rows.get(root_id)
            if existing is not None and existing == replace(
                root, create_index=existing.create_index, modify_index=existing.modify_index
            ):
                continue
            created = existing.create_index if existing is not None else index
            self._roots.put(root_id, replace(root, create_index=created, modify_index=index))
            has_changed = True
        if has_changed:
            self._topics.touch(ROOTS)

    def next_serial(self, _command: CaSerial) -> int:
        """Return the command's state index as a serial number. It is unique, because each command has its own index."""
        return self._changes.index

    def ca(self) -> QueryResult[StoredCa | None]:
        """Return the settings with the private key of the active root. They must not leave the server."""
        return self._topics.read(self._ca.rows.get(_KEY), SETTINGS)

    def roots(self) -> QueryResult[list[CaRoot]]:
        """Return all roots, sorted by their id."""
        return self._topics.read([root for _, root in sorted(self._roots.rows.items())], ROOTS)

    def sections(self) -> dict[str, Section]:
        """Return the tables by the names of their sections in a snapshot."""
        return {
            "ca_roots": table_section(self._roots, lambda row: row.id),
            "ca_authority": table_section(self._ca, lambda _row: _KEY),
        }
