"""Records that answer a query, built from catalog data.

A lookup results in a `RecordSet`: groups of records that belong together (an SRV record and the addresses of its target), and
rules for which of them a response contains and in which order. `response_builder` builds any number of responses from it.
Source: Consul documentation, "DNS interface"; observed from Consul 1.8.7.
"""

import functools
import logging
import re
import struct
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from discovery.base.identifiers import fold
from discovery.model.records import WARNING, CheckServiceNode, Node
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.validation.dns_names import Name, parse_name

from .addresses import (
    BOTH,
    Families,
    returned_families,
    select_node_address,
    select_service_address,
    selectable_families,
    service_port,
)
from .options import DnsOptions, to_ttl
from .wire import (
    AAAA,
    ANY,
    CNAME,
    MAX_CACHED_NAMES,
    NOERROR,
    NOTIMP,
    NS,
    NXDOMAIN,
    PTR,
    REFUSED,
    SERVFAIL,
    SOA,
    SOA_NUMBERS,
    SRV,
    TXT,
    A,
    Query,
    Record,
    lowercase,
)

_limited_log = RateLimitedLog(logging.getLogger(__name__))

MAX_NAME_SERVERS: Final = 3
_SRV_PRIORITY: Final = 1
_SRV_NUMBERS: Final = struct.Struct("!3H")
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9.-]+")
_MAX_STRING_BYTES: Final = 255
_VERBATIM_KEY_PREFIX: Final = "rfc1035-"

ResolvedHosts = Mapping[Name, Sequence[Record]]
"""Address records and aliases, by the host name that was resolved."""


class RecordGroup(msgspec.Struct, frozen=True, gc=False):
    """Records that a response contains together or not at all."""

    records: tuple[Record, ...]
    additional: tuple[Record, ...] = ()


class RecordSet(msgspec.Struct, frozen=True, kw_only=True):
    """Records and response flags for one query."""

    groups: Sequence[RecordGroup] = ()
    rcode: int = NOERROR
    authoritative: bool = True
    recursion_available: bool = False
    """Whether to set the response's flag "recursion available" (RA) even if no recursors are configured."""
    authority: tuple[Record, ...] = ()
    additional: tuple[Record, ...] = ()
    """Additional records that do not belong to a group."""
    shuffled: bool = False
    """Whether each response contains the groups in a new random order."""
    max_groups: int = 0
    """Maximum number of groups in a response. 0: no limit."""
    allow_partial: bool = False
    """Whether a response is still useful if some record groups do not fit into it, as with a subset of a service's instances.

    If not, an incomplete response always has the truncation flag (TC).
    """
    subnet_scoped: bool = False
    """Whether the records were selected for the client's subnet (RFC 7871)."""

    @property
    def has_variants(self) -> bool:
        """Whether two responses from this record set may differ."""
        return self.shuffled and len(self.groups) > 1


class DatacenterView(msgspec.Struct, frozen=True):
    """Queried datacenter and DNS zone. For a cluster peer, `datacenter` is empty.

    It builds the names of nodes and services for a response, and selects LAN or WAN addresses.
    """

    zone: Name
    datacenter: str
    use_wan: bool
    """Whether responses contain WAN addresses, because the datacenter is a remote one."""
    peer: str = ""
    """Cluster peer of the agent's datacenter. The nodes of another datacenter's peer have no DNS name."""

    def node_name(self, node: str) -> Name | None:
        """Return the DNS name of a node, or None if it is not a valid one."""
        return _create_name(node[:_TOO_LONG], "node", f"{self.peer}.peer" if self.peer else self.datacenter, self.zone)

    def service_name(self, service: str) -> Name | None:
        """Return the DNS name of a service, or None if it is not a valid one."""
        return _create_name(service[:_TOO_LONG], "service", self.datacenter, self.zone)

    def address_name(self, address: bytes) -> Name:
        datacenter = (self.datacenter.encode(),) if self.datacenter else ()
        return (address.hex().encode(), b"addr", *datacenter, *self.zone)


_TOO_LONG: Final = 256
"""Length that no DNS name has. A longer text is cut to it, so that the cache of names does not keep that text."""


@functools.lru_cache(maxsize=MAX_CACHED_NAMES)
def _create_name(subject: str, kind: str, datacenter: str, zone: Name) -> Name | None:
    try:
        return parse_name(".".join((subject, kind, datacenter, *map(bytes.decode, zone)))) if datacenter else None
    except ValueError:
        return None


NOT_FOUND: Final = RecordSet(rcode=NXDOMAIN)
NO_DATA: Final = RecordSet()
LOOKUP_FAILED: Final = RecordSet(rcode=SERVFAIL)
"""Result if the catalog could not be read."""
UNRESOLVED: Final = RecordSet(rcode=SERVFAIL, authoritative=False, recursion_available=True)
"""Result if no recursor has resolved the name."""
REJECTED: Final = RecordSet(rcode=REFUSED, authoritative=False)
"""Result for a name outside the agent's zones, if no recursor is configured or the client has not asked for recursion."""
UNSUPPORTED: Final = RecordSet(rcode=NOTIMP)


# --- Single records --------------------------------------------------------------------------------------------------


def address_record(name: Name, address: bytes, ttl: int) -> Record:
    return Record(name, A if len(address) == 4 else AAAA, ttl, (address,))


def soa_record(owner: Name, zone: Name, options: DnsOptions, serial: int) -> Record:
    """Return the SOA record of `owner`, with a name server and a mailbox in `zone`."""
    soa = options.soa
    numbers = SOA_NUMBERS.pack(serial, soa.refresh, soa.retry, soa.expire, soa.min_ttl)
    return Record(owner, SOA, soa.min_ttl, ((b"ns", *zone), (b"hostmaster", *zone), numbers))


def text_record(name: Name, key: str, value: str, ttl: int) -> Record:
    """Return a TXT record for one entry of node metadata.

    Its text is `key=value` (RFC 1464), or only `value` if `key` begins with `rfc1035-`.
    """
    return Record(name, TXT, ttl, _encode_text(key, value))


@functools.lru_cache(maxsize=MAX_CACHED_NAMES)
def _encode_text(key: str, value: str) -> tuple[bytes, ...]:
    text = value if key.lower().startswith(_VERBATIM_KEY_PREFIX) else f"{_escape_key(key)}={value.replace('`', '``')}"
    raw = text.encode()
    chunks = [raw[start : start + _MAX_STRING_BYTES] for start in range(0, len(raw), _MAX_STRING_BYTES)] or [b""]
    return tuple(bytes((len(chunk),)) + chunk for chunk in chunks)


def _escape_key(key: str) -> str:
    core = key.strip(" ")
    if not core:
        return "` " * len(key)
    before, after = key.split(core, 1)
    return "` " * len(before) + core.replace("`", "``").replace("=", "`=") + "` " * len(after)


def metadata_records(name: Name, node: Node, ttl: int) -> tuple[Record, ...]:
    return tuple([text_record(name, key, value, ttl) for key, value in (node.meta or {}).items()])


# --- Nodes -----------------------------------------------------------------------------------------------------------


def build_node_records(query: Query, node: Node, view: DatacenterView, options: DnsOptions) -> RecordSet:
    """Return the records of a node. If its address is a host name, the first record is a CNAME, which the caller must resolve."""
    ttl = to_ttl(options.node_ttl)
    records = () if query.type == TXT and node.meta else _node_address_records(query, node, view, ttl)
    if query.type not in (ANY, TXT) and not (query.type in (A, AAAA) and options.enable_additional_node_meta_txt):
        return RecordSet(groups=_group_each(records))
    metadata = metadata_records(query.name, node, ttl)
    if query.type in (ANY, TXT):
        return RecordSet(groups=_group_each(records + metadata))
    return RecordSet(groups=_group_each(records), additional=metadata)


def _node_address_records(query: Query, node: Node, view: DatacenterView, ttl: int) -> tuple[Record, ...]:
    text, address = select_node_address(node, selectable_families(query.type), use_wan=view.use_wan)
    if not address and (host := _parse_host_name(text)):
        return (Record(query.name, CNAME, ttl, (host,)),)
    if len(address) in returned_families(query.type):
        return (address_record(query.name, address, ttl),)
    return ()


def _group_each(records: Sequence[Record]) -> list[RecordGroup]:
    return [RecordGroup((record,)) for record in records]


def _parse_host_name(text: str) -> Name:
    """Parse `text` as a DNS name. If it is not a valid host name, log a warning and return an empty name."""
    try:
        return parse_name(text)
    except ValueError:
        _limited_log.warning("catalog address is neither an IP address nor a host name", address=text)
        return ()


# --- Services --------------------------------------------------------------------------------------------------------


class Endpoint(msgspec.Struct, frozen=True, gc=False):
    """Address of a service instance: an IP address or, if that is empty, a host name."""

    instance: CheckServiceNode
    address: bytes
    host: Name
    is_node_address: bool
    """Whether `address` is the node's main address. An SRV record can then use the node's DNS name as its target."""
    identity: object
    """Key for removing duplicates: of several endpoints with the same identity, a response contains only the first."""


def find_endpoints(query: Query, instances: Sequence[CheckServiceNode], view: DatacenterView) -> list[Endpoint]:
    """Return the address or host name of each instance. Skip instances that have none that suits the type of `query`."""
    families = selectable_families(query.type)
    return [endpoint for instance in instances if (endpoint := _find_endpoint(query, instance, view, families))]


def select_endpoints(query: Query, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
    """Return the distinct endpoints that a response to `query` can contain.

    If some have an IP address, those with a host name are omitted, because a CNAME record must not have other records next to it.
    SRV records can have both.
    """
    if query.type != SRV:
        with_address = [endpoint for endpoint in endpoints if endpoint.address]
        if with_address and not returned_families(query.type):
            return []
        endpoints = with_address or endpoints
    return list({endpoint.identity: endpoint for endpoint in reversed(endpoints)}.values())[::-1]


def _find_endpoint(query: Query, instance: CheckServiceNode, view: DatacenterView, families: Families) -> Endpoint | None:
    node = instance.node
    service = instance.service
    service_text, address = select_service_address(service, families, use_wan=view.use_wan)
    if service.address and not service_text:
        return None
    host = _parse_host_name(service_text) if service_text and not address else ()
    is_node_address = False
    # An alias for the queried name itself would be circular.
    if not service_text or (host and lowercase(host) == lowercase(query.name)):
        node_text, address = select_node_address(node, families, use_wan=view.use_wan)
        host = () if address else _parse_host_name(node_text)
        is_node_address = not host and node_text == node.address
    if not address and not host:
        return None
    identity = (node.node, service_text, service_port(service, use_wan=view.use_wan)) if query.type == SRV else address or host
    return Endpoint(instance, address, host, is_node_address, identity)


def build_service_groups(
    query: Query,
    endpoints: Sequence[Endpoint],
    view: DatacenterView,
    options: DnsOptions,
    *,
    ttl: int,
    resolved_hosts: ResolvedHosts,
) -> list[RecordGroup]:
    """Return the records for each of the selected endpoints. `ttl` is in seconds."""
    if query.type == SRV:
        return [_srv_group(query, endpoint, view, options, ttl, resolved_hosts) for endpoint in endpoints]
    if endpoints and endpoints[0].host:
        return [RecordGroup((Record(query.name, CNAME, ttl, (endpoint.host,)),)) for endpoint in endpoints]
    return [RecordGroup((address_record(query.name, endpoint.address, ttl),)) for endpoint in endpoints]


def build_service_records(
    query: Query, endpoints: Sequence[Endpoint], groups: Sequence[RecordGroup], options: DnsOptions, *, shuffled: bool
) -> RecordSet:
    """Return the record set for a service or a prepared query. `groups` has the records that were built for `endpoints`."""
    max_groups = 0
    if query.type != SRV:
        max_groups = 1 if endpoints and endpoints[0].host else options.a_record_limit
    return RecordSet(groups=groups, shuffled=shuffled, max_groups=max_groups, allow_partial=True)


def _srv_group(
    query: Query, endpoint: Endpoint, view: DatacenterView, options: DnsOptions, ttl: int, resolved_hosts: ResolvedHosts
) -> RecordGroup:
    instance = endpoint.instance
    node_name = view.node_name(instance.node.node)
    additional: list[Record]
    if endpoint.host:
        target = endpoint.host
        additional = list(resolved_hosts.get(target, ()))
    else:
        # The node's name may be invalid in DNS. Then the target is a name that spells the address.
        target = node_name if endpoint.is_node_address and node_name is not None else view.address_name(endpoint.address)
        additional = [address_record(target, endpoint.address, ttl)]
    if options.enable_additional_node_meta_txt and instance.node.meta and node_name is not None:
        additional += metadata_records(node_name, instance.node, ttl)
    port = service_port(instance.service, use_wan=view.use_wan)
    numbers = _SRV_NUMBERS.pack(_SRV_PRIORITY, _srv_weight(instance), _clamp_uint16(port))
    return RecordGroup((Record(query.name, SRV, ttl, (numbers, target)),), tuple(additional))


def _srv_weight(instance: CheckServiceNode) -> int:
    service = instance.service
    if service.weights is None:
        return 1
    if service.weights.warning == service.weights.passing:
        return _clamp_uint16(service.weights.passing)
    has_warning = any(check.status == WARNING for check in instance.checks if fold(check.service_id) in ("", fold(service.id)))
    return _clamp_uint16(service.weights.warning if has_warning else service.weights.passing)


def _clamp_uint16(number: int) -> int:
    if number < 0:
        return 0
    return 0xFFFF if number > 0xFFFF else number


# --- Name servers and reverse names ----------------------------------------------------------------------------------


def build_name_server_groups(servers: Sequence[CheckServiceNode], view: DatacenterView, options: DnsOptions) -> list[RecordGroup]:
    """Return an NS record and an address for each server."""
    ttl = to_ttl(options.node_ttl)
    groups = []
    for server in servers:
        text, address = select_node_address(server.node, BOTH, use_wan=view.use_wan)
        if address:
            node_name = view.node_name(server.node.node) if _HOST_NAME.fullmatch(server.node.node) else None
            name = node_name or view.address_name(address)
            groups.append(RecordGroup((Record(view.zone, NS, ttl, (name,)),), (address_record(name, address, ttl),)))
        elif host := _parse_host_name(text):
            # The name of the node is an alias, which an NS record must not contain (RFC 2181, section 10.3).
            groups.append(RecordGroup((Record(view.zone, NS, ttl, (host,)),)))
    return groups


def build_pointer_records(query: Query, targets: Sequence[Name], ttl: int) -> RecordSet:
    return RecordSet(groups=[RecordGroup((Record(query.name, PTR, ttl, (target,)),)) for target in targets])
