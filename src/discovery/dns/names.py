"""Interpretation of DNS names: which lookup a query means.

Names within the agent's zones are read from right to left. The first label that is a keyword determines the kind of lookup. The
labels before it are the subject, and the labels after it name the datacenter. Source: Consul documentation, "DNS interface";
observed from Consul 1.8.7.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from discovery.model.dns_name import Name

from .wire import SRV, lowercase


class NodeLookup(msgspec.Struct, frozen=True):
    """Node. In all lookups an empty `datacenter` means the agent's own."""

    node: str
    datacenter: str = ""


class ServiceLookup(msgspec.Struct, frozen=True):
    """Healthy instances of a service."""

    service: str
    tag: str = ""
    datacenter: str = ""
    connect: bool = False
    ingress: bool = False
    port_name: str = ""


class PreparedQueryLookup(msgspec.Struct, frozen=True):
    """Prepared query, by name or id."""

    query: str
    datacenter: str = ""


class AddressLookup(msgspec.Struct, frozen=True):
    """IP address that the name itself contains, as 4 or 16 bytes."""

    address: bytes


class ReverseLookup(msgspec.Struct, frozen=True):
    """Names of an IP address of 4 or 16 bytes. `address` is empty if the name does not contain a complete address."""

    address: bytes


class NxDomain(msgspec.Struct, frozen=True):
    """Name within the zones that does not exist."""


class NoData(msgspec.Struct, frozen=True):
    """Name within the zones that exists, but has no records."""


class OutOfZone(msgspec.Struct, frozen=True):
    """Name outside the zones."""


Lookup = NodeLookup | ServiceLookup | PreparedQueryLookup | AddressLookup | ReverseLookup | NxDomain | NoData | OutOfZone

_KEYWORDS: Final = (b"service", b"connect", b"ingress", b"node", b"query", b"addr")
_NO_TAG_FILTER: Final = "tcp"


class Zones(msgspec.Struct, frozen=True):
    """Domains for which the agent is authoritative. `alternative` is empty if there is only one."""

    primary: Name
    alternative: Name = ()

    def strip(self, name: Name) -> Name | None:
        """Return the labels of the lowercase `name` before the zone, or None if it is outside the zones."""
        for zone in sorted((lowercase(self.primary), lowercase(self.alternative)), key=len, reverse=True):
            if zone and name[-len(zone) :] == zone:
                return name[: -len(zone)]
        return None


def classify(name: Name, query_type: int, zones: Zones) -> Lookup:
    """Return the lookup that a query means."""
    name = lowercase(name)
    labels = zones.strip(name)
    if labels is not None:
        return _classify_in_zone(labels, query_type)
    if name[-1:] == (b"arpa",):
        return ReverseLookup(_parse_reverse_name(name))
    return OutOfZone()


def _classify_in_zone(labels: Name, query_type: int) -> Lookup:
    for index in range(len(labels) - 1, -1, -1):
        label = labels[index]
        if label in _KEYWORDS:
            return _build_lookup(label, labels[:index], labels[index + 1 :])
        if query_type == SRV and label.startswith(b"_"):
            return _build_lookup(b"service", labels[: index + 1], labels[index + 1 :])
    return NxDomain()


def _build_lookup(keyword: bytes, subject: Name, locality: Name) -> Lookup:
    if keyword == b"addr":
        return _parse_address_name(subject)
    datacenter = _parse_datacenter(locality)
    if not subject or datacenter is None:
        return NxDomain()
    labels = [label.decode() for label in subject]
    match keyword:
        case b"node":
            return NodeLookup(".".join(labels), datacenter)
        case b"query":
            return PreparedQueryLookup(".".join(labels), datacenter)
        case b"service":
            return _build_service_lookup(labels, datacenter)
        case _:
            return ServiceLookup(labels[-1], "", datacenter, connect=keyword == b"connect", ingress=keyword == b"ingress")


def _parse_datacenter(locality: Name) -> str | None:
    """Return the datacenter of `[<datacenter>]` or `[default.ns][.default.ap][.<datacenter>.dc]`, with the pairs in any order.

    Return None for all other labels: there are no further namespaces or partitions, and no peers.
    """
    if len(locality) <= 1:
        return b"".join(locality).decode()
    values = dict(zip(locality[1::2], locality[::2], strict=False))
    if 2 * len(values) != len(locality):
        return None
    datacenter = values.pop(b"dc", b"")
    return datacenter.decode() if values.items() <= {(b"ns", b"default"), (b"ap", b"default")} else None


def _build_service_lookup(labels: Sequence[str], datacenter: str) -> ServiceLookup:
    if len(labels) == 2 and labels[0].startswith("_") and labels[1].startswith("_"):
        tag = labels[1][1:]
        return ServiceLookup(labels[0][1:], "" if tag == _NO_TAG_FILTER else tag, datacenter)
    if len(labels) > 2 and labels[-2] == "port":
        return ServiceLookup(labels[-1], "", datacenter, port_name=".".join(labels[:-2]))
    return ServiceLookup(labels[-1], ".".join(labels[:-1]), datacenter)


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
    """Return empty bytes if `digits` is not an even number of hexadecimal digits."""
    try:
        return bytes.fromhex(digits.decode()) if digits.isalnum() else b""
    except ValueError:
        return b""


def _parse_reverse_name(name: Name) -> bytes:
    parts, kind = name[:-2][::-1], name[-2:-1]
    if kind == (b"in-addr",) and len(parts) == 4 and all(part.isdigit() and int(part) < 256 for part in parts):
        return bytes(int(part) for part in parts)
    if kind == (b"ip6",) and len(parts) == 32 and all(len(part) == 1 for part in parts):
        return _parse_hex(b"".join(parts))
    return b""
