"""Conversion of one record of Consul to rows of our snapshots."""

import io
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgpack
import msgspec

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.entries.from_consul import split_sources
from discovery.features.mesh.entries.intentions import ServiceIntentions
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.schema import VIRTUAL_NETWORK, CaConfiguration, CaRoot, Intention
from discovery.features.mesh.state.virtual_ips import parse_manual_ip
from discovery.model.acl import AclPolicy, AclRole, AclToken, AuthMethod, BindingRule, build_token_row
from discovery.model.mesh.virtual_ips import VirtualIp, without_virtual_ips
from discovery.model.records import DirEntry, HealthCheck, Node, NodeCoordinate, NodeService, PreparedQuery, Session
from discovery.model.snapshot_rows import IndexRow, ServiceRow
from discovery.state.acl import BOOTSTRAP
from discovery.wire.consul_messages import Peering
from discovery.wire.go_msgpack import DecodeError, unpack
from discovery.wire.protobuf import decode_trusted

from .fields import GoStruct, convert_struct, quote
from .records import PEERING_LOSS, RecordType, describe_type

Row = tuple[str, Any]
"""Name of a section of our snapshots, and a row of it."""

CA_SETTINGS: Final = "ca_settings"
CA_KEYS: Final = "ca_keys"
"""Sections that exist only during a conversion. Together they become the section `ca_authority`."""
CA_INTERMEDIATES: Final = "ca_intermediates"
"""Section that exists only during a conversion, with the certificates that a primary datacenter has signed for this one."""
ISSUED_IPS: Final = "issued_ips"
"""Section that exists only during a conversion, with the positions of the virtual IPs that Consul has ever assigned."""

PLAIN_RECORDS: Final[Mapping[RecordType, tuple[str, type]]] = {
    RecordType.SESSION: ("sessions", Session),
    RecordType.ACL_POLICY: ("acl_policies", AclPolicy),
    RecordType.ACL_ROLE: ("acl_roles", AclRole),
    RecordType.BINDING_RULE: ("acl_binding_rules", BindingRule),
    RecordType.AUTH_METHOD: ("acl_auth_methods", AuthMethod),
    RecordType.PREPARED_QUERY: ("queries", PreparedQuery),
    RecordType.INTENTION: ("intentions", Intention),
    RecordType.CA_ROOT: ("ca_roots", CaRoot),
    RecordType.CA_CONFIGURATION: (CA_SETTINGS, CaConfiguration),
}
"""Section and row type of the records that have the fields of our rows."""
BOOTSTRAP_INDEX: Final = b"acl-token-bootstrap"
"""Key of the index record whose presence means that the ACLs are bootstrapped."""

_DERIVED_KINDS: Final = (b"bound-api-gateway",)
"""Kinds of config entries that Consul computes from others."""
_UNREADABLE: Final = (AttributeError, LookupError, OverflowError, RecursionError, TypeError, ValueError, msgpack.OutOfData)


class ConvertedRecord(NamedTuple):
    """Rows of a record. `losses` describes the parts that they do not have, and never contains a secret."""

    rows: tuple[Row, ...] = ()
    losses: tuple[str, ...] = ()


class _Unsupported(Exception):
    """Record that our servers cannot store. The text names it."""


def convert_record(record: bytes) -> ConvertedRecord:
    """Convert a record that begins with its type byte."""
    number = record[0]
    if number in _CLUSTER_INTERNAL:
        return ConvertedRecord()
    if number not in _CONVERTERS:
        return ConvertedRecord(losses=(describe_type(number),))
    unknown: list[str] = []
    try:
        rows = tuple(_CONVERTERS[number](unpack(record[1:]), unknown))
    except _Unsupported as error:
        return ConvertedRecord(losses=(str(error),))
    except _UNREADABLE as error:
        reason = str(error) if isinstance(error, DecodeError) else "unexpected structure"
        return ConvertedRecord(losses=(f"{_describe_record(record)} that cannot be read: {reason}",))
    return ConvertedRecord(rows, tuple(f"field {path}" for path in unknown))


def _describe_record(record: bytes) -> str:
    """Return the type of a record, and as much of its kind and name as can be read."""
    text = describe_type(record[0])
    with suppress(*_UNREADABLE):
        if record[0] != RecordType.CONFIG_ENTRY:
            value = _open_leniently(record[1:]).unpack()
            return f"{text} {quote(value.get(b'Key') or value.get(b'Node') or value[b'Name'])}"
        parts = _open_leniently(unpack(record[1:]))
        text = f"config entry of the kind {quote(parts.unpack())}"
        value = parts.unpack()[b"Entry"]
        text += f" with the name {quote((_open_leniently(value).unpack() if type(value) is bytes else value)[b'Name'])}"
    return text


def _open_leniently(data: bytes) -> msgpack.Unpacker:
    """Return a reader that skips the keys of maps that are not texts. Go allows structs as keys."""
    return msgpack.Unpacker(
        io.BytesIO(data),
        raw=True,
        strict_map_key=False,
        object_pairs_hook=lambda pairs: {key: item for key, item in pairs if type(key) is bytes},
    )


def _require_default_scope(value: GoStruct) -> None:
    """Reject objects of other namespaces, partitions and clusters, which would replace local ones with the same name."""
    if peer := value.get(b"PeerName"):
        raise _Unsupported(f"data that was imported from the peer {quote(peer)}, which a new peering imports again")
    for field in (b"Namespace", b"Partition"):
        if value.get(field) and value[field] != b"default":
            raise _Unsupported(f"object with {field.decode()} {quote(value[field])}")


_Converter = Callable[[Any, list[str]], Iterator[Row]]
"""Function that gets an unpacked record, and a list to which it appends unknown fields."""


def _make_converter(section: str, row_type: type) -> _Converter:
    """Return the converter of a record that has the fields of our row."""

    def convert(value: GoStruct, unknown: list[str]) -> Iterator[Row]:
        _require_default_scope(value)
        yield section, convert_struct(value, row_type, unknown)

    return convert


def _convert_registration(value: GoStruct, unknown: list[str]) -> Iterator[Row]:
    service = value.get(b"Service")
    check = value.get(b"Check")
    _require_default_scope(value)
    _require_default_scope(service or check or {})
    if service:
        instance = without_virtual_ips(convert_struct(service, NodeService, unknown))
        yield "services", ServiceRow(value[b"Node"].decode(errors="replace"), instance)
    elif check:
        # Newer releases copy these from the agent that runs the check, which keeps them.
        check = {name: item for name, item in check.items() if name not in (b"Interval", b"Timeout")}
        yield "checks", convert_struct(check, HealthCheck, unknown)
    else:
        value[b"Meta"] = value.pop(b"NodeMeta", None)
        yield "nodes", convert_struct(value, Node, unknown)


def _convert_key(value: GoStruct, unknown: list[str]) -> Iterator[Row]:
    _require_default_scope(value)
    entry = convert_struct(value, DirEntry, unknown)
    if entry.key.encode() != value[b"Key"]:
        raise _Unsupported(f"key {quote(value[b'Key'])}, whose name is not UTF-8")
    yield "kv", entry


def _convert_coordinates(values: list[GoStruct], unknown: list[str]) -> Iterator[Row]:
    for value in values:
        _require_default_scope(value)
        yield "coordinates", convert_struct(value, NodeCoordinate, unknown)


def _convert_token(value: GoStruct, unknown: list[str]) -> Iterator[Row]:
    _require_default_scope(value)
    legacy_type = value.pop(b"Type", b"").decode()
    token = convert_struct(value, AclToken, unknown)
    if not token.accessor_id:
        raise _Unsupported(f"legacy token {token.description!r}, to which Consul has not given an accessor yet")
    row = msgspec.structs.replace(
        build_token_row(token),
        legacy_type="" if token.policies and not token.rules else legacy_type,
        create_index=token.create_index,
        modify_index=token.modify_index,
    )
    yield "acl_tokens", row


def _convert_index(value: GoStruct, _unknown: list[str]) -> Iterator[Row]:
    # Without this row, any client could bootstrap the ACLs again and get a management token.
    if value[b"Key"] == BOOTSTRAP_INDEX:
        yield "acl_bootstrap", IndexRow(BOOTSTRAP, value[b"Value"])


def _convert_ca_key(value: GoStruct, _unknown: list[str]) -> Iterator[Row]:
    # In a secondary datacenter, the key belongs to an intermediate certificate and not to the root.
    if value.get(b"IntermediateCert"):
        yield CA_INTERMEDIATES, value[b"IntermediateCert"]
    else:
        yield CA_KEYS, (value[b"RootCert"].decode().strip(), value[b"PrivateKey"].decode())


def _convert_virtual_ip(value: GoStruct, unknown: list[str]) -> Iterator[Row]:
    # Releases before 1.13 have no peers, and the name is one level higher.
    service = value[b"Service"].get(b"ServiceName", value[b"Service"])
    _require_default_scope(service)
    yield from _convert_issued_ip(value, unknown)
    if value[b"Service"].get(b"Peer"):
        return
    manual = set()
    for text in value.get(b"ManualIPs") or ():
        try:
            manual.add(parse_manual_ip(text.decode()))
        except InvalidRequest:
            unknown.append(f"ManualIPs ({quote(text)}) of the service {quote(service[b'Name'])}")
    address = str(VIRTUAL_NETWORK[_read_offset(value)])
    yield "virtual_ips", VirtualIp(service[b"Name"].decode(), address, tuple(sorted(manual)))


def _convert_issued_ip(value: GoStruct, _unknown: list[str]) -> Iterator[Row]:
    yield ISSUED_IPS, _read_offset(value)


def _read_offset(value: GoStruct) -> int:
    """Return the position of a virtual IP in its network. Consul stores that in the form of an IP address."""
    return int.from_bytes(value[b"IP"][-4:])


def _refuse_peering(encoded: bytes, _unknown: list[str]) -> Iterator[Row]:
    """Name a peering as a loss."""
    raise _Unsupported(f"{PEERING_LOSS}: {quote(decode_trusted(Peering, encoded).name)}")


def _convert_config_entry(encoded: bytes, unknown: list[str]) -> Iterator[Row]:
    parts = msgpack.Unpacker(io.BytesIO(encoded), raw=True, strict_map_key=False)
    kind = parts.unpack()
    if kind in _DERIVED_KINDS:
        return
    if kind.decode() not in KINDS:
        _, request = _open_leniently(encoded)
        raise _Unsupported(f"config entry {quote(request[b'Entry'].get(b'Name') or kind)} of the unknown kind {quote(kind)}")
    value = parts.unpack()[b"Entry"]
    if type(value) is bytes:
        value = unpack(value)
    _require_default_scope(value)
    # Consul does not store a kind or a name that is the same for all entries of a type.
    value |= {b"Kind": kind, b"Name": value.get(b"Name") or kind}
    if kind == b"proxy-defaults":
        # Consul copies it from `Config`.
        value.pop(b"Protocol", None)
    for split in value.get(b"Splits") or ():
        # Weights have two decimal places, and are stored as floats of 32 bits.
        split[b"Weight"] = round(split[b"Weight"], 2)
    entry = convert_struct(value, KINDS[kind.decode()], unknown)
    if isinstance(entry, ServiceIntentions):
        count = len(entry.sources or ())
        entry, rows = split_sources(entry)
        if len(entry.sources or ()) + len(rows) < count:
            unknown.append(f"ServiceIntentions.Sources of {quote(value[b'Name'])} in another namespace or partition")
        yield from [("intentions", row) for row in rows]
        if not entry.sources:
            return
    yield "config_entries", msgspec.to_builtins(entry, enc_hook=str)


_CLUSTER_INTERNAL: Final = frozenset(
    {
        RecordType.TOMBSTONE,
        RecordType.AUTOPILOT,
        RecordType.UNFINISHED_WRITES,
        RecordType.FEDERATION_STATE,
        RecordType.SYSTEM_METADATA,
        RecordType.PEERING_TRUST_BUNDLE,
        RecordType.PEERING_SECRETS,
    }
)
"""Records about Consul's servers and their bookkeeping. The new servers have their own, and so has a new peering."""

_CONVERTERS: Final[Mapping[int, _Converter]] = {
    **{number: _make_converter(*row) for number, row in PLAIN_RECORDS.items()},
    RecordType.REGISTRATION: _convert_registration,
    RecordType.KEY: _convert_key,
    RecordType.COORDINATE: _convert_coordinates,
    RecordType.CA_PROVIDER_STATE: _convert_ca_key,
    RecordType.INDEX: _convert_index,
    RecordType.ACL_TOKEN: _convert_token,
    RecordType.CONFIG_ENTRY: _convert_config_entry,
    RecordType.VIRTUAL_IP: _convert_virtual_ip,
    RecordType.FREE_VIRTUAL_IP: _convert_issued_ip,
    RecordType.PEERING: _refuse_peering,
}
