"""Conversion of a whole snapshot. All rows keep their indexes, so that check-and-set continues to work."""

import hashlib
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, BinaryIO, Final

from msgspec.structs import replace

from discovery.acl.identities import BUILTIN_POLICIES
from discovery.acl.rules import InvalidRules, parse
from discovery.base.identifiers import fold
from discovery.features.mesh.ca.settings import PROVIDERS, VAULT, InvalidSettings, parse_settings, without_private_key
from discovery.features.mesh.schema import SECTIONS as MESH_SECTIONS
from discovery.features.mesh.schema import VAULT_CA, CaConfiguration, StoredCa, VirtualIpCursor
from discovery.model.feature import Feature, Schema
from discovery.model.records import CONSUL_SERVICE, CRITICAL, SERF_CHECK_ID
from discovery.model.snapshot_rows import IndexRow, TopicRow
from discovery.state.containers.tables import START
from discovery.state.database import ALL_KEYS
from discovery.state.snapshot import Snapshot
from discovery.syntax.go_text import format_fields
from discovery.wire import archive

from .records import RecordType, identify_record, split_records
from .rows import CA_INTERMEDIATES, CA_KEYS, CA_SETTINGS, ISSUED_IPS, ConvertedRecord, convert_record

SCHEMA: Final = Schema([Feature("mesh", sections=MESH_SECTIONS)])
"""Schema with all sections that a snapshot of Consul can fill."""

INDEX_MARGIN: Final = 1000
"""Distance of the first index of the new servers from the last one of the old. Blocking queries then return at once."""

_SECONDARY_CA: Final = "key and settings of the CA. The primary datacenter signs a new key, and issued certificates stay valid"

_LABELS: Final = {
    "nodes": "Nodes",
    "services": "Services",
    "checks": "Checks",
    "kv": "Keys",
    "sessions": "Sessions",
    "queries": "Prepared queries",
    "config_entries": "Config entries",
    "intentions": "Intentions",
    "virtual_ips": "Virtual IPs",
    "acl_tokens": "ACL tokens",
    "acl_policies": "ACL policies",
    "acl_roles": "ACL roles",
    "acl_auth_methods": "Auth methods",
    "acl_binding_rules": "Binding rules",
    "ca_roots": "Root certificates",
}


class Conversion:
    """Converted state of the Consul archive in `file`. Raises `RequestFailed` if the archive is corrupt.

    Records that are unchanged since the conversion `previous` are not decoded again. With `holds_keys`, `sections` has the
    keys too. Otherwise `encode` reads them from `file` again, so that they need no memory. `is_secondary`: the state is that of
    a secondary datacenter. Without it, only the built-in CA shows this.
    """

    def __init__(
        self, file: BinaryIO, previous: Conversion | None = None, *, holds_keys: bool = False, is_secondary: bool = False
    ) -> None:
        file.seek(0)
        self.meta = archive.verify(file)
        self.sections: defaultdict[str, list[Any]] = defaultdict(list)
        self.losses: Counter[str] = Counter()
        """Data that is not taken over, with the number of occurrences."""
        self._records: dict[bytes, ConvertedRecord] = {}
        self._file = file
        self._key_count = None if holds_keys else self._check_keys()
        """Number of the keys that remain in the file. None: they are in `sections`."""
        self._read(previous._records if previous is not None else {})
        self.failed_nodes = remove_membership(self.sections)
        """Nodes whose agent has failed. The leader removes them until they join again."""
        if is_secondary:
            self._mark_copies()
        self._create_ca()
        self._check_policies()
        if issued := self.sections.pop(ISSUED_IPS, None):
            self.sections["virtual_ip_cursor"] = [VirtualIpCursor(issued=max(issued), version=1)]

    def count_rows(self) -> dict[str, int]:
        """Return the numbers of the objects that are taken over, by their label."""
        return label_counts(self.sections, self._key_count or 0)

    def describe(self) -> str:
        """Describe what is taken over from the snapshot, and what is not."""
        return format_report(self.count_rows(), self.describe_losses(), self.failed_nodes, {})

    def describe_losses(self) -> list[str]:
        return [text if count == 1 else f"{text}, {count} times" for text, count in sorted(self.losses.items())]

    def encode(self) -> Iterator[bytes]:
        """Yield the state in our format."""
        if self._key_count is None:
            return self.encode_sections(self.sections)
        keys = (row for record in self._convert_keys() for _, row in record.rows)
        return self.encode_sections({**self.sections, "kv": keys})

    def encode_sections(self, sections: Mapping[str, Iterable[Any]]) -> Iterator[bytes]:
        """Yield a snapshot with the given rows and the index of this state."""
        index = self.meta.index + INDEX_MARGIN
        rows: dict[str, Iterable[Any]] = {
            **sections,
            "topics": [TopicRow(START, index), TopicRow(ALL_KEYS, index)],
            # This tombstone raises the index of all prefixes and missing keys, and so replaces those of Consul.
            "tree_tombstones": [IndexRow("", index)],
        }
        needed = [VAULT_CA.name for row in self.sections.get("ca_authority", ()) if row.provider == VAULT]
        return Snapshot(SCHEMA, index, {name: partial(rows.__getitem__, name) for name in rows}, capabilities=needed).chunks()

    def _split_records(self) -> Iterator[bytes]:
        self._file.seek(0)
        return split_records(archive.read_state(self._file))

    def _convert_keys(self) -> Iterator[ConvertedRecord]:
        yield from (convert_record(record) for record in self._split_records() if record[0] == RecordType.KEY)

    def _check_keys(self) -> int | None:
        """Count the keys and their losses. Return None if they need to be sorted. Consul writes them in order."""
        count = 0
        last = ""
        losses: Counter[str] = Counter()
        for record in self._convert_keys():
            losses.update(record.losses)
            for _, entry in record.rows:
                if entry.key < last:
                    return None
                count = count + 1
                last = entry.key
        self.losses += losses
        return count

    def _read(self, known: dict[bytes, ConvertedRecord]) -> None:
        for record in self._split_records():
            if self._key_count is not None and record[0] == RecordType.KEY:
                continue
            key = hashlib.sha256(identify_record(record)).digest()
            converted = self._records[key] = known.get(key) or convert_record(record)
            for section, row in converted.rows:
                self.sections[section].append(row)
            for loss in converted.losses:
                self.losses[loss] += 1
        self.sections["kv"].sort(key=lambda entry: entry.key)

    def _mark_copies(self) -> None:
        """Let replication replace the entries and intentions. It would not start if the primary datacenter has changed one."""
        self.sections["replication_source"] = ["consul"]

    def _create_ca(self) -> None:
        roots = self.sections.pop("ca_roots", [])
        active = next((root for root in roots if root.active), None)
        if active is None:
            return
        private_key = dict(self.sections[CA_KEYS]).get(active.root_cert.strip(), "")
        if not private_key and self.sections[CA_INTERMEDIATES]:
            self._mark_copies()
            self.losses[_SECONDARY_CA] += 1
            return
        try:
            ca = _build_ca(next(iter(self.sections[CA_SETTINGS]), CaConfiguration()), private_key)
        except InvalidSettings as error:
            self.losses[f"CA, so the servers create a new one ({error})"] += 1
            return
        self.sections |= {"ca_roots": roots, "ca_authority": [ca]}

    def _check_policies(self) -> None:
        builtin = {policy.id: policy.rules for policy in BUILTIN_POLICIES}
        policies = self.sections["acl_policies"]
        policies[:] = [replace(policy, rules=builtin.get(policy.id, policy.rules)) for policy in policies]
        for policy in policies:
            try:
                parse(policy.rules, strict=False)
            except InvalidRules as error:
                self.losses[f"permissions of all tokens with the policy {policy.name!r}, which cannot be read: {error}"] += 1


def remove_membership(sections: dict[str, list[Any]]) -> list[str]:
    """Remove the old servers, and the checks `serfHealth`: the leader deregisters nodes with one that are not members yet.

    Failed nodes keep the check, because their services would be healthy without it. Return their names.
    """
    servers = {fold(row.node) for row in sections["services"] if row.service.id == CONSUL_SERVICE}
    sections["services"] = [row for row in sections["services"] if row.service.id != CONSUL_SERVICE]
    sections["checks"] = [row for row in sections["checks"] if row.check_id != SERF_CHECK_ID or row.status == CRITICAL]
    unused = servers - {fold(row.node) for name in ("services", "checks", "sessions") for row in sections[name]}
    for name in ("nodes", "coordinates"):
        sections[name] = [row for row in sections[name] if fold(row.node) not in unused]
    return [row.node for row in sections["checks"] if row.check_id == SERF_CHECK_ID]


def label_counts(sections: Mapping[str, list[Any]], further_keys: int) -> dict[str, int]:
    """Return the numbers of the objects in `sections` by their label."""
    counts = {name: len(sections.get(name, ())) for name in _LABELS}
    counts["kv"] += further_keys
    return {label: counts[name] for name, label in _LABELS.items() if counts[name]}


def format_report(counts: Mapping[str, int], losses: Iterable[str], failed_nodes: Iterable[str], notes: Mapping[str, str]) -> str:
    """Return a text that says what is taken over, and what is not. `notes` has further texts by their title."""
    numbers = [(label, str(count)) for label, count in counts.items()]
    parts = {
        "Taken over": format_fields(numbers, 2) if numbers else "nothing, the cluster is empty",
        "NOT taken over": "\n".join(losses),
        "Failed nodes, which are missing in the catalog until they join again": ", ".join(failed_nodes),
        **notes,
    }
    return "\n".join(f"{title}:\n{textwrap.indent(text, '  ')}" for title, text in parts.items() if text)


def _build_ca(settings: CaConfiguration, private_key: str) -> StoredCa:
    if settings.provider not in PROVIDERS:
        raise InvalidSettings(f"{settings.provider!r} is not supported")
    if not private_key and settings.provider != VAULT:
        raise InvalidSettings("the key of the root certificate is not in this datacenter")
    config = settings.config or {}
    return StoredCa(
        cluster_id=settings.cluster_id,
        provider=settings.provider,
        config=without_private_key(config),
        private_key="" if settings.provider == VAULT else private_key,
        has_configured_key=bool(parse_settings(config, settings.provider).private_key),
        force_without_cross_signing=settings.force_without_cross_signing,
        create_index=settings.create_index,
        modify_index=settings.modify_index,
        version=settings.modify_index,
    )
