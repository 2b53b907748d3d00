"""Conversion of etcd's database to a partial snapshot, which replaces the etcd store and keeps all other state."""

import textwrap
from collections.abc import Iterator
from functools import cached_property
from typing import BinaryIO, Final

from discovery.features.etcd import FEATURE
from discovery.features.etcd.schema import ETCD
from discovery.features.etcd.state.snapshot import capture, encode_version
from discovery.model.feature import Schema
from discovery.model.snapshot_rows import ScopeRow
from discovery.state.snapshot import Rows, Snapshot
from discovery.syntax.go_text import format_fields
from discovery.tasks import runtime
from discovery.wire import archive

from .database import Database

_SCHEMA: Final = Schema([FEATURE])
_TOKEN_KEY_BYTES: Final = 32
_NO_CHECKSUM: Final = "The file has no SHA-256 at its end, so only its structure was checked, and not its values."


class Conversion:
    """Converted content of a seekable file, as `SnapshotFormat` describes it. Raises `CorruptFile`.

    `store` has everything except the versions, which `encode` reads from the file again. A caller may change it before that.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.database = database = Database(file)
        self.store = database.read_store()
        if self.store.auth.is_enabled:
            self.store.auth.token_key = runtime.create_secret(_TOKEN_KEY_BYTES)
        self.meta = archive.ArchiveMeta(
            version=archive.VERSION,
            id=f"etcd-{database.revision}",
            index=database.consistent_index,
            term=database.term,
            peers=None,
            configuration={},
            configuration_index=0,
            size=database.file.size,
        )

    def count_rows(self) -> dict[str, int]:
        """Return the numbers of the objects that are taken over, by their label."""
        auth = self.store.auth
        return {"Keys": self._key_count, "Leases": len(self.store.leases), "Users": len(auth.users), "Roles": len(auth.roles)}

    @cached_property
    def _key_count(self) -> int:
        return sum({pair.key: pair.version > 0 for pair in self.database.read_versions()}.values())

    def describe(self) -> str:
        """Describe what a restore replaces, and what it keeps."""
        rows = [(label, str(count)) for label, count in self.count_rows().items()]
        rows += [("Revision", str(self.store.revision)), ("Authentication", "on" if self.store.auth.is_enabled else "off")]
        lines = [
            "Taken over, in place of all data of etcd's API:",
            textwrap.indent(format_fields(rows, 2), "  "),
            "Unchanged: the catalog, the keys of /v1/kv, ACLs, and all other data of Consul's API.",
            "Users, passwords and permissions that were revoked after the snapshot was saved are valid again after a restore.",
        ]
        return "\n".join(lines if self.database.file.has_digest else [*lines, _NO_CHECKSUM])

    def describe_losses(self) -> list[str]:
        return []

    def encode(self) -> Iterator[bytes]:
        """Yield the partial snapshot."""
        scope = [ScopeRow([], [], section="etcd")]
        sections: dict[str, Rows] = {
            "scope": lambda: scope,
            **capture(self.store).sections,
            "etcd_versions": lambda: map(encode_version, self.database.read_versions()),
        }
        return Snapshot(_SCHEMA, 1, sections, capabilities=[ETCD.name]).chunks()
