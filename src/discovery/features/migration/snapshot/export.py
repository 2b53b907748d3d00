"""Conversion of one of our archives to Consul's format. All rows keep their indexes, as in `conversion.py`.

A Consul server ends if it cannot load a record, and ignores unknown fields silently. So only what `releases.py` lists is written.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from itertools import chain
from typing import Any, BinaryIO, Final

import msgpack
import msgspec
from msgspec.structs import replace

from discovery.acl.identities import BUILTIN_POLICIES
from discovery.acl.rules import InvalidRules, Match, parse
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh.ca.roots import find_signer, is_intermediate, to_public
from discovery.features.mesh.ca.settings import PRIVATE_KEY, VAULT, find_unknown, parse_settings, to_api_names
from discovery.features.mesh.entries.base import ConfigEntry
from discovery.features.mesh.entries.defaults import ProxyDefaults
from discovery.features.mesh.entries.intentions import ServiceIntentions, SourceIntention
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.rules import fill_defaults
from discovery.features.mesh.schema import VIRTUAL_NETWORK, CaConfiguration, Intention, StoredCa
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.intentions import fits_in_entry
from discovery.features.mesh.state.virtual_ips import ADDRESS_COUNT
from discovery.model.acl import AclPolicy, TokenRow
from discovery.model.feature import Schema
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS, FindEntry, with_protocol
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.records import DirEntry, HealthCheck, NodeService, PreparedQuery, Session
from discovery.state.acl import AccessControl, with_hash
from discovery.state.containers.tables import Changes
from discovery.state.database import Database, SnapshotLoader
from discovery.state.query_templates import is_readable_by_consul
from discovery.state.snapshot import Snapshot, SnapshotReader, read_rows, split_snapshots
from discovery.syntax.duration import Duration, InvalidDuration, decode_duration
from discovery.wire import archive
from discovery.wire.consul_forms import remove_nulls
from discovery.wire.consul_intentions import derive_id

from . import releases
from .conversion import INDEX_MARGIN, format_report, label_counts, remove_membership
from .fields import GoStruct, to_go_struct
from .records import PEERING_LOSS, RecordType
from .rows import BOOTSTRAP_INDEX, CA_SETTINGS, PLAIN_RECORDS

_VIEWED: Final = (
    "acl_tokens", "acl_policies", "acl_roles", "config_entries", "intentions", "virtual_ips", "topics", "topic_tombstones",
)  # fmt: skip
"""Sections that are loaded into a store, to write what our clients see. The topics have the indexes of `service-intentions`."""
EXPORTED: Final = frozenset(
    {
        *_VIEWED, "kv", "nodes", "services", "checks", "coordinates", "sessions", "queries", "acl_auth_methods",
        "acl_binding_rules", "acl_bootstrap", "ca_roots", "ca_authority", "virtual_ip_cursor",
    }
)  # fmt: skip
CLUSTER_INTERNAL: Final = frozenset(
    {
        "key_tombstones", "tree_tombstones", "autopilot", "restore", "scope", "origin", "replication_source",
        "range_table", "range_group", "range_changed_keys", "range_loaded_rows", "range_move_sessions",
        "history_erasures", "history_recorders", "lock_delays",
        "peering_secrets", "peer_trust_bundles", "peer_service_names", "peer_nodes", "peer_services", "peer_checks",
    }
)  # fmt: skip
"""Sections about our servers and their bookkeeping. Consul's servers have their own, and so has a new peering."""
LOST: Final = {
    **dict.fromkeys(("etcd", "etcd_versions"), "all data of etcd's API"),
    "agent_commands": "commands that agents have not executed yet",
    "claims": "claims to exclusive names, for which Consul returns all healthy instances",
    "peerings": PEERING_LOSS,
}
"""Description of the sections that Consul cannot hold. Those that are in none of the three tables are reported by name."""

_TABLES: Final = (
    "kvs", "tombstones", "sessions", "coordinates", "prepared-queries", "config-entries", "gateway-services", "mesh-topology",
    "acl-tokens", "acl-policies", "acl-roles", "acl-auth-methods", "acl-binding-rules", "connect-intentions", "connect-ca-roots",
    "service-virtual-ips", "connect-ca-builtin", "connect-ca-builtin-serial",
)  # fmt: skip
"""Index records of Consul outside of the catalog. The last one is the last serial number, which is our state index."""
_CATALOG_TABLES: Final = ("nodes", "services", "checks", "service_last_extinction", "node_last_extinction")
_LOCAL_PEER: Final = "peer.~:"
_SHOWN_NAMES: Final = 5
_DENIED: Final = "conditions of intentions, which deny all connections instead"
_CA_DURATIONS: Final = ("leafcertttl", "intermediatecertttl", "rootcertttl", "rotationperiod")
_CA_NUMBERS: Final = ("privatekeybits", "csrmaxpersecond", "csrmaxconcurrent")

_pack: Final = partial(msgpack.packb, use_bin_type=False)


class Export:
    """Consul's records for our archive in `file`. Raises `RequestFailed` if the archive is corrupt.

    The keys remain in `file`, so that they need no memory.
    """

    def __init__(self, schema: Schema, file: BinaryIO, release: releases.Release) -> None:
        self._schema = schema
        self._file = file
        self._release = release
        self.losses: defaultdict[str, dict[str, None]] = defaultdict(dict)
        """Data that Consul cannot hold, with the names of the objects concerned. It never contains a secret."""
        self._sections: defaultdict[str, list[Any]] = defaultdict(list)
        self._range_sessions: dict[str, Session] = {}
        """Copies of sessions in the ranges."""
        file.seek(0)
        self._meta = archive.verify(file)
        if foreign := schema.find_format(archive.read_start(file)):
            raise InvalidRequest(f"{foreign.program} wrote this snapshot, expected one of our servers. Restore it as it is.")
        self._index = self._read() + INDEX_MARGIN
        self._failed_nodes = remove_membership(self._sections)
        database = self._load_views()
        self._select_access_control(database.acl)
        self._select_queries()
        self._select_mesh(database.feature(MeshState), database.config_entries.find)
        self._select_virtual_ips()
        self._show = database.catalog.virtual_ips.show if release.has_new_records else without_virtual_ips
        self._records = [
            *self._encode_virtual_ips(),
            *self._encode_catalog(),
            *(self._encode_token(database.acl, row) for row in self._sections["acl_tokens"]),
            *chain.from_iterable(map(self._encode_ca, self._sections["ca_authority"])),
            *self._encode_plain_records(),
            *map(self._encode_entry, self._sections["config_entries"]),
            *self._encode_bookkeeping(),
        ]
        self._size = len(self._encode_header()) + sum(map(len, self._records))
        self._key_count = 0
        for records in self._encode_keys():
            self._size = self._size + len(records)
            self._key_count = self._key_count + 1

    def describe(self) -> str:
        """Describe what Consul takes over, and what not."""
        notes = {"Format": f"records of Consul {self._release.format_name}"}
        return format_report(label_counts(self._sections, self._key_count), self.describe_losses(), self._failed_nodes, notes)

    def describe_losses(self) -> list[str]:
        return [text + _format_names(sorted(filter(None, names))) for text, names in sorted(self.losses.items())]

    def pack(self) -> Iterator[bytes]:
        """Yield Consul's archive in pieces. Consul keeps its own Raft configuration in a restore."""
        term = self._meta.term
        time = self._meta.id.rpartition("-")[2]
        meta = archive.ArchiveMeta(
            version=archive.VERSION,
            id=f"{term}-{self._index}-{time}",
            index=self._index,
            term=term,
            peers=None,
            configuration={"Servers": []},
            configuration_index=0,
            size=self._size,
        )
        return archive.pack(meta, chain([self._encode_header()], self._records, self._encode_keys()))

    def _lose(self, text: str, name: str = "") -> None:
        self.losses[text][name] = None

    def _is_known(self, value: str, known: str, loss: str, name: str) -> bool:
        """Return whether `value` is in a list of `releases.py`. If not, record the loss."""
        if value not in self._release.select(known):
            self._lose(f"{loss} {value}", name)
            return False
        return True

    def _to_go(self, row: object, label: str, name: str) -> GoStruct:
        unknown: list[str] = []
        value = to_go_struct(row, self._release.list_fields, unknown)
        for path in unknown:
            self._lose(f"field {path} of {label}", name)
        return value

    # --- Reading ---

    def _read_state(self) -> Iterator[bytes]:
        self._file.seek(0)
        return archive.read_state(self._file)

    def _read(self) -> int:
        """Read all rows but the keys, and return the highest index. The snapshots of the ranges follow that of the main group."""
        indexes = [self._meta.index]
        for number, snapshot in enumerate(split_snapshots(self._read_state())):
            reader = SnapshotReader(self._schema, partial(self._add_rows, is_range=number > 0))
            for _ in chain.from_iterable(map(reader.feed, snapshot)):
                pass
            indexes.append(reader.finish())
        return max(indexes)

    def _add_rows(self, section: str, rows: list[Any], *, is_range: bool) -> None:
        if section == "kv" or section in CLUSTER_INTERNAL:
            return
        if is_range and section == "sessions":
            self._range_sessions |= {row.id: row for row in rows}
        elif not is_range and section in EXPORTED:
            self._sections[section] += rows
        else:
            for name in [row.name for row in rows] if section == "peerings" else [""]:
                self._lose(LOST.get(section, f"table {section}"), name)

    def _load_views(self) -> Database:
        loader = SnapshotLoader(self._schema, Changes())
        snapshot = Snapshot(self._schema, self._index, {name: self._sections[name].copy for name in _VIEWED})
        for _ in chain.from_iterable(map(loader.feed, snapshot.chunks())):
            pass
        return loader.database

    # --- Catalog and keys ---

    def _encode_catalog(self) -> Iterator[bytes]:
        """Yield the nodes, then their services and checks. Each record repeats its node."""
        nodes = {fold(row.node): self._to_go(row, "nodes", row.node) for row in self._sections["nodes"]}
        for node in nodes.values():
            node[b"NodeMeta"] = node.pop(b"Meta", None)
            yield _encode_record(RecordType.REGISTRATION, node)
        for row in self._sections["services"]:
            service = self._convert_service(row.service)
            yield _encode_record(RecordType.REGISTRATION, nodes[fold(row.node)] | {b"Service": service})
        for row in self._sections["checks"]:
            node = nodes[fold(row.node)]
            # Consul cannot load a check that has the name of its node in other letter case.
            check = self._convert_check(row) | {b"Node": node[b"Node"]}
            yield _encode_record(RecordType.REGISTRATION, node | {b"Check": check})
        for row in self._sections["coordinates"]:
            yield _encode_record(RecordType.COORDINATE, [self._to_go(row, "coordinates", row.node)])

    def _convert_service(self, service: NodeService) -> GoStruct:
        if service.kind and not self._is_known(service.kind, releases.SERVICE_KINDS, "kind of service", service.service):
            service = replace(service, kind="")
        return self._to_go(self._show(service), "services", service.service)

    def _convert_check(self, check: HealthCheck) -> GoStruct:
        # These fields only inform, and the agent that runs the check still has them.
        if not self._release.has_new_records:
            check = replace(check, interval="", timeout="", exposed_port=0)
        return self._to_go(replace(check, status_changed_at=""), "checks", check.check_id)

    def _encode_keys(self) -> Iterator[bytes]:
        """Yield the record of each key, together with a tombstone of the same name.

        The index of a list is the highest one of its keys and tombstones. So these keep it from falling, and replace ours.
        """
        sessions = {row.id for row in self._sections["sessions"]}
        batches = (rows for section, rows in read_rows(self._schema, self._read_state()) if section == "kv")
        for row in chain.from_iterable(batches):
            entry = self._end_lock(row) if row.session and row.session not in sessions else row
            if entry is not None:
                tombstone = _encode_record(RecordType.TOMBSTONE, {"Key": entry.key, "ModifyIndex": self._index})
                yield _encode_record(RecordType.KEY, self._to_go(entry, "keys", entry.key)) + tombstone

    def _end_lock(self, entry: DirEntry) -> DirEntry | None:
        """Do what the range had yet to do with the lock of an ended session. Consul would keep it for good."""
        if self._range_sessions.get(entry.session, Session()).behavior == "delete":
            return None
        return replace(entry, session="", modify_index=self._index)

    def _select_queries(self) -> None:
        """Leave out the templates that Consul may not compile. It does so when it loads them."""
        for row in map(self._remove_splits, self._sections.pop("queries", ())):
            if is_readable_by_consul(row):
                self._sections["queries"].append(row)
            else:
                self._lose("query templates with a regular expression or a variable that Consul may reject", row.name or row.id)

    def _remove_splits(self, query: PreparedQuery) -> PreparedQuery:
        """Keep the heaviest part. Without any, the query would also return a release that was switched off."""
        wanted = query.service
        if not wanted.splits:
            return query
        kept = max(wanted.splits, key=lambda each: each.weight).tags or []
        name = f"{query.name or query.id} (now {','.join(kept)})"
        self._lose("splits of prepared queries, which keep only their heaviest part", name)
        return replace(query, service=replace(wanted, tags=[*(wanted.tags or ()), *kept], splits=None))

    # --- Access control ---

    def _select_access_control(self, acl: AccessControl) -> None:
        sections = self._sections
        # Consul caches parsed rules by the hash, so policies without one would share their rules.
        sections["acl_policies"] = [row if row.hash else with_hash(row) for row in sections["acl_policies"]]
        sections["acl_roles"] = list(map(acl.show_role, sections["acl_roles"]))
        for policy in sections["acl_policies"]:
            if all(policy.id != builtin.id for builtin in BUILTIN_POLICIES):
                self._check_rules(policy)
        sections["acl_auth_methods"] = methods = [
            replace(row, config=row.config and {name: _to_login_setting(name, value) for name, value in row.config.items()})
            for row in sections["acl_auth_methods"]
            if self._is_known(row.type, releases.METHOD_TYPES, "auth methods and their binding rules of the type", row.name)
        ]
        names = {fold(row.name) for row in methods}
        sections["acl_binding_rules"] = [
            row
            for row in sections["acl_binding_rules"]
            if fold(row.auth_method) in names
            and self._is_known(row.bind_type, releases.BIND_TYPES, "binding rules of the type", row.id)
        ]

    def _check_rules(self, policy: AclPolicy) -> None:
        try:
            rules = parse(policy.rules, strict=False).rules
        except InvalidRules:
            self._lose("rejection of policies that cannot be read, so their tokens may get MORE access", policy.name)
            return
        for rule in rules:
            if rule.match is Match.PATTERN or rule.resource not in self._release.select(releases.RESOURCES):
                word = rule.header.partition(" ")[0]
                self._lose(f"effect of {word} in policies, so their tokens may get less or MORE access", policy.name)

    def _encode_token(self, acl: AccessControl, row: TokenRow) -> bytes:
        value = self._to_go(replace(acl.show_token(row), rules=""), "tokens", row.accessor)
        if self._release.has_legacy_data:
            value |= {b"Type": row.legacy_type, b"Rules": row.legacy_rules}
        elif row.legacy_rules or (row.legacy_type == "management" and not row.policies):
            self._lose("permissions of tokens from before Consul 1.4", row.accessor)
        return _encode_record(RecordType.ACL_TOKEN, value)

    # --- Service mesh ---

    def _select_mesh(self, mesh: MeshState, find: FindEntry) -> None:
        """Select the entries that the release has. Intentions become either entries or records of their own."""
        documents = [each for each in self._sections["config_entries"] if each["Kind"] != SERVICE_INTENTIONS]
        views = [_to_entry(each) for each in mesh.list_entries(SERVICE_INTENTIONS).value]
        entries = []
        for document in documents:
            if document["Kind"] in KINDS and self._release.list_fields(KINDS[document["Kind"]]):
                entries.append(fill_defaults(_to_entry(with_protocol(find, document))))
            else:
                self._lose(f"config entries of the kind {document['Kind']}", document["Name"])
        intentions = []
        for intention in mesh.intentions.list_all().value:
            if fits_in_entry(intention) or self._release.has_legacy_data:
                intentions.append(intention)
            else:
                self._lose("intentions of other namespaces", intention.id)
        if self._release.has_new_records:
            entries += [replace(view, sources=[self._to_source(view, each) for each in view.sources]) for view in views]
            intentions = []
        needs_jwt = {fold(view.name) for view in views if view.jwt}
        self._sections["config_entries"] = entries
        self._sections["intentions"] = [row for each in intentions if (row := self._to_intention(each, needs_jwt))]

    def _select_virtual_ips(self) -> None:
        # Consul 1.16 has manual addresses, but drops them in every restore.
        for row in self._sections["virtual_ips"]:
            if row.manual:
                self._lose("manual virtual IPs", row.name)
        if not self._release.has_new_records:
            self._sections.pop("virtual_ip_cursor", None)
            self._sections.pop("virtual_ips", None)

    def _encode_virtual_ips(self) -> Iterator[bytes]:
        """Yield the addresses, and the counter after which Consul continues. It gets no released addresses to use again."""
        indexes = {"CreateIndex": self._index, "ModifyIndex": self._index}
        offsets = [min(row.issued, ADDRESS_COUNT) for row in self._sections["virtual_ip_cursor"]]
        for row in (each for each in self._sections["virtual_ips"] if not each.peer):
            offsets.append(int(IPv4Address(row.address)) - int(VIRTUAL_NETWORK[0]))
            value = {"Service": {"ServiceName": {"Name": row.name}}, "IP": _encode_offset(offsets[-1])}
            yield _encode_record(RecordType.VIRTUAL_IP, value | indexes)
        if offsets:
            yield _encode_record(RecordType.FREE_VIRTUAL_IP, {"IP": _encode_offset(max(offsets)), "IsCounter": True})

    def _to_source(self, entry: ServiceIntentions, source: SourceIntention) -> SourceIntention:
        """Return a source that allows no more than `source`. Without one of its conditions, it could allow other requests."""
        unknown: list[str] = []
        to_go_struct(source, self._release.list_fields, unknown)
        if not unknown:
            return source
        self._lose(f"{_DENIED} ({', '.join(sorted(set(unknown)))})", f"{source.name} => {entry.name}")
        return replace(source, action="deny", permissions=None)

    def _to_intention(self, intention: Intention, needs_jwt: set[str]) -> Intention | None:
        """Return an intention of Consul 1.8 that allows no more than `intention`."""
        name = f"{intention.source_name} => {intention.destination_name}"
        if not intention.has_local_source:
            self._lose("intentions for peers and sameness groups", name)
            return None
        if intention.permissions or (intention.action == "allow" and fold(intention.destination_name) in needs_jwt):
            self._lose(f"{_DENIED} (Permissions, JWT)", name)
            intention = replace(intention, action="deny", permissions=None)
        names = {"SourceName": intention.source_name, "DestinationName": intention.destination_name}
        return replace(intention, jwt=None, id=intention.id or derive_id(names))

    def _encode_entry(self, entry: ConfigEntry) -> bytes:
        value: Any = self._to_go(entry, f"{entry.kind} entries", entry.name)
        if isinstance(entry, ProxyDefaults):
            if (config := remove_nulls(entry.config)) != entry.config:
                self._lose("field Config (its null values) of proxy-defaults entries", entry.name)
                value[b"Config"] = config
            protocol = (config or {}).get("protocol", "")
            if not isinstance(protocol, str):
                self._lose("field Config (its protocol, which is not a text) of proxy-defaults entries", entry.name)
                value[b"Config"] = {name: item for name, item in config.items() if name != "protocol"}
                protocol = ""
            if self._release.has_new_records:
                value[b"Protocol"] = protocol
            value = _pack(value)
        return _encode_record(RecordType.CONFIG_ENTRY, _pack(entry.kind) + _pack({"Entry": value}))

    def _encode_ca(self, ca: StoredCa) -> Iterator[bytes]:
        """Yield the record with the key of the root, and prepare the rows for the plain records of the CA."""
        signer = find_signer(self._sections["ca_roots"])
        config = dict(_to_ca_settings(remove_nulls(ca.config)))
        config |= {PRIVATE_KEY: ca.private_key} if ca.has_configured_key else {}
        if ca.provider == VAULT:
            config = to_api_names(config)
            known = {name.lower() for name in self._release.select(releases.VAULT_SETTINGS)}
            for name in set(find_unknown(config)) - set(find_unknown(config, VAULT)):
                if config[name] and name.lower() not in known:
                    self._lose("settings of Vault, without which the CA may not sign", name)
        self._sections["ca_roots"] = to_public(self._sections["ca_roots"])
        self._sections[CA_SETTINGS] = [
            CaConfiguration(
                cluster_id=ca.cluster_id,
                provider=ca.provider,
                config=config,
                force_without_cross_signing=ca.force_without_cross_signing,
                create_index=ca.create_index,
                modify_index=ca.modify_index,
            )
        ]
        # With Vault or in a secondary datacenter, Consul requests an intermediate certificate of its own.
        if signer is not None and ca.private_key and not is_intermediate(signer):
            settings = parse_settings(config)
            key_kind = (settings.key_type, str(settings.key_bits)) if self._release.has_new_records else ()
            # Consul finds the key by this digest of its settings. Without it, the CA would sign nothing.
            digest = hashlib.sha256(",".join((settings.private_key, settings.root_cert, *key_kind, "true")).encode()).digest()
            state = {"ID": digest.hex(":"), "PrivateKey": ca.private_key, "RootCert": signer.root_cert}
            indexes = {"CreateIndex": signer.create_index, "ModifyIndex": signer.modify_index}
            yield _encode_record(RecordType.CA_PROVIDER_STATE, state | indexes)

    # --- Other records ---

    def _encode_header(self) -> bytes:
        return bytes(_pack({"LastIndex": self._index}))

    def _encode_plain_records(self) -> Iterator[bytes]:
        for number, (section, _) in PLAIN_RECORDS.items():
            label = section.removeprefix("acl_").replace("_", " ")
            for row in self._sections[section]:
                yield _encode_record(number, self._to_go(row, label, getattr(row, "name", "") or getattr(row, "id", "")))

    def _encode_bookkeeping(self) -> Iterator[bytes]:
        """Yield the indexes that Consul reports for lists. They must follow the rows, whose own indexes would replace them."""
        kinds = ("typical", *self._release.select(releases.SERVICE_KINDS))
        catalog = [*_CATALOG_TABLES, *(f"service_kind.{kind}" for kind in kinds)]
        catalog += sorted({f"service.{row.service.service}" for row in self._sections["services"]})
        if self._release.has_new_records:
            catalog += [_LOCAL_PEER + name for name in (*catalog, *(f"node.{row.node}" for row in self._sections["nodes"]))]
            catalog += [f"kind_service_names.{kind}" for kind in (*kinds, "connect-enabled")]
            # Without this record, Consul would look for intentions in their old table.
            indexes = {"CreateIndex": self._index, "ModifyIndex": self._index}
            yield _encode_record(RecordType.SYSTEM_METADATA, {"Key": "intention-format", "Value": "config-entry", **indexes})
        for name in (*_TABLES, *catalog):
            yield _encode_record(RecordType.INDEX, {"Key": name, "Value": self._index})
        for row in self._sections["acl_bootstrap"]:
            yield _encode_record(RecordType.INDEX, {"Key": BOOTSTRAP_INDEX, "Value": row.index})


def _encode_record(number: RecordType, value: object) -> bytes:
    return bytes((number,)) + bytes(_pack(value))


def _encode_offset(offset: int) -> bytes:
    """Return the position of a virtual IP as Go stores an IPv4 address."""
    return bytes(10) + b"\xff\xff" + offset.to_bytes(4)


def _to_login_setting(name: str, value: Any) -> Any:
    """Return a setting of an auth method. Consul rejects all logins if a duration is text, and not nanoseconds."""
    return int(Duration.parse(value)) if isinstance(value, str) and name.lower().endswith("leeway") else value


def _to_ca_settings(config: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the settings in forms that Consul's CA starts with. Texts that have no effect in our servers are left out."""
    for name, value in config.items():
        if not isinstance(value, str) or name.lower() not in (*_CA_DURATIONS, *_CA_NUMBERS, "privatekeytype"):
            yield name, value
        elif name.lower() in _CA_DURATIONS:
            with suppress(InvalidDuration):
                Duration.parse(value)
                yield name, value
        elif value:
            yield name, float(value) if name.lower() in _CA_NUMBERS else value


def _to_entry(document: Any) -> Any:
    try:
        return msgspec.convert(document, KINDS[document["Kind"]], dec_hook=decode_duration)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"cannot read the {document['Kind']} entry {document['Name']}: {error}. Write it again.") from None


def _format_names(names: list[str]) -> str:
    further = f" and {len(names) - _SHOWN_NAMES} more" if len(names) > _SHOWN_NAMES else ""
    return f": {', '.join(names[:_SHOWN_NAMES])}{further}" if names else ""
