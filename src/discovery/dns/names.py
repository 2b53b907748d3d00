"""Interpretation of DNS names: which lookup a query means.

Names within the agent's zones are read from right to left. The first label that is a keyword determines the kind of lookup. The
labels before it are the subject, and the labels after it name the datacenter or the cluster peer.
Source: Consul documentation, "DNS interface"; observed from Consul 1.8.7.

Whether a name exists does not depend on the query type. A name above an existing name exists too (RFC 8020).
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.validation.dns_names import Name, parse_name

from .wire import Response, lowercase


class NodeLookup(msgspec.Struct, frozen=True):
    """Lookup of a node by name. In this and all other lookups, an empty `datacenter` means the agent's own."""

    node: str
    datacenter: str = ""
    peer: str = ""


class ServiceLookup(msgspec.Struct, frozen=True):
    """Healthy instances of a service."""

    service: str
    tag: str = ""
    datacenter: str = ""
    connect: bool = False
    ingress: bool = False
    port_name: str = ""
    peer: str = ""


class VirtualLookup(msgspec.Struct, frozen=True):
    """Virtual IP of a service. `datacenter` may also be the name of a cluster peer."""

    service: str
    datacenter: str = ""
    peer: str = ""


class PreparedQueryLookup(msgspec.Struct, frozen=True):
    """Prepared query, by name or id."""

    query: str
    datacenter: str = ""


class AddressLookup(msgspec.Struct, frozen=True):
    """IP address that the name itself contains, as 4 or 16 bytes."""

    address: bytes


class ReverseLookup(msgspec.Struct, frozen=True):
    """Lookup of a name below `in-addr.arpa` or `ip6.arpa`. `address` has 4 or 16 bytes, or is empty if the name is incomplete.

    `network` is the longest suffix of the name that stands for a network, such as `2.0.192.in-addr.arpa`. It is used as the zone
    in the SOA record: the agent does not know which reverse zone a resolver forwards to it, and resolvers reject an SOA record
    above that zone.
    """

    address: bytes
    network: Name


class AliasLookup(msgspec.Struct, frozen=True):
    """Lookup of an external name that a recursor has resolved (`response`) to a CNAME within the agent's own zones."""

    response: Response


class ZoneApex(msgspec.Struct, frozen=True):
    """Name of a zone itself."""


class NxDomain(msgspec.Struct, frozen=True):
    """Name within the zones that does not exist."""


class NoData(msgspec.Struct, frozen=True):
    """Name that only leads to other names and has no records, like `service.dc2.consul`. It exists if its datacenter does."""

    datacenter: str = ""


class OutOfZone(msgspec.Struct, frozen=True):
    """Name outside the zones."""


Lookup = (
    NodeLookup
    | ServiceLookup
    | VirtualLookup
    | PreparedQueryLookup
    | AddressLookup
    | ReverseLookup
    | AliasLookup
    | ZoneApex
    | NxDomain
    | NoData
    | OutOfZone
)

_KEYWORDS: Final = (b"service", b"connect", b"ingress", b"virtual", b"node", b"query", b"addr")
_KEYWORDS_OF_PEERS: Final = (b"service", b"virtual", b"node")
_NO_TAG_FILTER: Final = "tcp"
_LOCALITY_DEFAULTS: Final = {b"dc": b"", b"peer": b"", b"ns": b"default", b"ap": b"default"}
_IPV4_REVERSE: Final = (b"in-addr", b"arpa")
_IPV6_REVERSE: Final = (b"ip6", b"arpa")


class Zones(msgspec.Struct, frozen=True):
    """Domains for which the agent is authoritative. `alternative` is empty if there is only one."""

    primary: Name
    alternative: Name = ()

    def find(self, name: Name) -> Name:
        """Return the innermost zone that contains `name`, or an empty name."""
        for zone, folded in _list_zones(self):
            if lowercase(name[-len(zone) :]) == folded:
                return zone
        return ()

    def has_zone_below(self, name: Name) -> bool:
        return any(len(zone) > len(name) and zone[-len(name) :] == lowercase(name) for _, zone in _list_zones(self))


@lru_cache(maxsize=16)
def _list_zones(zones: Zones) -> list[tuple[Name, Name]]:
    """Return the zones with their names in lower case, the innermost first."""
    return [(zone, lowercase(zone)) for zone in sorted((zones.primary, zones.alternative), key=len, reverse=True) if zone]


def classify(name: Name, zones: Zones) -> Lookup:
    """Return the lookup that a query for `name` means."""
    name = lowercase(name)
    if zone := zones.find(name):
        return _classify_in_zone(name[: -len(zone)])
    if name[-2:] in (_IPV4_REVERSE, _IPV6_REVERSE):
        return _parse_reverse_name(name)
    return OutOfZone()


def classify_argument(text: str, zones: Zones, own_datacenter: str, *, requested_datacenter: str) -> Lookup:
    """Return the lookup that an operator means by `text`, or `OutOfZone` if it can only be the literal name of a service.

    Raises `InvalidRequest` if a DNS name contradicts `requested_datacenter`, which may be empty.
    """
    try:
        # A single label is always a service, because `consul` is both a service and the usual domain.
        lookup = classify(parse_name(text), zones) if "." in text else OutOfZone()
    except ValueError:
        return OutOfZone()
    datacenter = getattr(lookup, "datacenter", "") or own_datacenter
    if not isinstance(lookup, OutOfZone) and requested_datacenter not in ("", datacenter):
        raise InvalidRequest(f"The name {text} is not in the datacenter {requested_datacenter}. Put the datacenter into the name")
    return lookup


def _classify_in_zone(labels: Name) -> Lookup:
    if not labels:
        return ZoneApex()
    for index in range(len(labels) - 1, -1, -1):
        label = labels[index]
        if label in _KEYWORDS:
            return _build_lookup(label, labels[:index], labels[index + 1 :])
        if label.startswith(b"_"):
            return _build_lookup(b"service", labels[: index + 1], labels[index + 1 :])
    if len(labels) % 2 and labels[0] in _LOCALITY_DEFAULTS:
        labels = (_LOCALITY_DEFAULTS[labels[0]], *labels)
    place = _parse_locality(labels)
    return NxDomain() if place is None else NoData(place[0])


def _build_lookup(keyword: bytes, subject: Name, locality: Name) -> Lookup:
    if keyword == b"addr" and subject:
        return _parse_address_name(subject)
    place = _parse_locality(locality)
    if place is None or (place[1] and keyword not in _KEYWORDS_OF_PEERS):
        return NxDomain()
    datacenter, peer = place
    if not subject:
        return NoData(datacenter)
    labels = [label.decode() for label in subject]
    match keyword:
        case b"node":
            return NodeLookup(".".join(labels), datacenter, peer)
        case b"virtual":
            return VirtualLookup(".".join(labels), datacenter, peer)
        case b"query":
            if len(labels) > 1 and labels[0].startswith("_") and labels[-1].startswith("_"):
                return PreparedQueryLookup(".".join(labels[:-1])[1:], datacenter)
            return PreparedQueryLookup(".".join(labels), datacenter)
        case b"service":
            return _build_service_lookup(labels, datacenter, peer)
        case _:
            return ServiceLookup(labels[-1], "", datacenter, connect=keyword == b"connect", ingress=keyword == b"ingress")


def _parse_locality(locality: Name) -> tuple[str, str] | None:
    """Return the datacenter and the cluster peer that the labels after the keyword name, as in `web.service.dc2.consul`.

    The labels are `[<datacenter>]`, or the pairs `default.ns`, `default.ap` and either `<datacenter>.dc` or `<peer>.peer`, each
    optional and in any order. Return None for all other labels, because other namespaces and partitions are not supported.
    """
    if len(locality) <= 1:
        return b"".join(locality).decode(), ""
    values = dict(zip(locality[1::2], locality[::2], strict=False))
    if 2 * len(values) != len(locality):
        return None
    datacenter = values.pop(b"dc", b"")
    peer = values.pop(b"peer", b"")
    is_valid = not (datacenter and peer) and values.items() <= {(b"ns", b"default"), (b"ap", b"default")}
    return (datacenter.decode(), peer.decode()) if is_valid else None


def _build_service_lookup(labels: Sequence[str], datacenter: str, peer: str) -> Lookup:
    if len(labels) == 2 and labels[0].startswith("_") and labels[1].startswith("_"):
        if labels[0] == "_":
            # The servers reject an empty service name, and SERVFAIL would raise an alert.
            return NoData(datacenter)
        tag = labels[1][1:]
        return ServiceLookup(labels[0][1:], "" if tag == _NO_TAG_FILTER else tag, datacenter, peer=peer)
    if len(labels) > 2 and labels[-2] == "port":
        return ServiceLookup(labels[-1], "", datacenter, port_name=".".join(labels[:-2]), peer=peer)
    return ServiceLookup(labels[-1], ".".join(labels[:-1]), datacenter, peer=peer)


def _parse_address_name(subject: Name) -> Lookup:
    if len(subject) != 1:
        return NxDomain()
    digits = subject[0]
    # Like Consul, compare the length in whole bytes: a surplus digit is not NODATA, but fails in `_parse_hex` (NXDOMAIN).
    if len(digits) // 2 not in (4, 16):
        return NoData()
    address = _parse_hex(digits)
    return AddressLookup(address) if address else NxDomain()


def _parse_hex(digits: bytes) -> bytes:
    """Decode hexadecimal `digits` to bytes. Return empty bytes if they are invalid or their number is odd."""
    try:
        return bytes.fromhex(digits.decode()) if digits.isalnum() else b""
    except ValueError:
        return b""


def _parse_reverse_name(name: Name) -> ReverseLookup:
    parts = name[:-2][::-1]
    if name[-2:] == _IPV4_REVERSE:
        valid = list(takewhile(lambda part: part.isdigit() and int(part) < 256, parts))
        size = 4
        address = bytes(map(int, valid))
    else:
        valid = list(takewhile(lambda part: len(part) == 1 and part in b"0123456789abcdef", parts))
        size = 32
        address = _parse_hex(b"".join(valid))
    network = name[-2 - min(len(valid), size - 1) :]
    return ReverseLookup(address if len(valid) == len(parts) == size else b"", network)
