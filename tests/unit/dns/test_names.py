"""Tests of the interpretation of DNS names."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.names import (
    AddressLookup,
    Lookup,
    NoData,
    NodeLookup,
    NxDomain,
    OutOfZone,
    PreparedQueryLookup,
    ReverseLookup,
    ServiceLookup,
    ZoneApex,
    Zones,
    classify,
)
from discovery.dns.wire import lowercase
from discovery.validation.dns_names import parse_name

ZONES = Zones(parse_name("consul."), parse_name("sub.consul."))


@pytest.mark.parametrize(
    ("name", "lookup"),
    [
        ("a.node.consul", NodeLookup("a")),
        ("a.b.node.consul", NodeLookup("a.b")),
        ("A.Node.DC2.CONSUL", NodeLookup("a", "dc2")),
        ("node.consul", NoData()),
        ("web.service.consul", ServiceLookup("web")),
        ("a.b.web.service.dc2.consul", ServiceLookup("web", "a.b", "dc2")),
        ("_web._tcp.service.consul", ServiceLookup("web")),
        ("_web._udp.service.dc2.consul", ServiceLookup("web", "udp", "dc2")),
        ("x._web._udp.service.consul", ServiceLookup("_udp", "x._web")),
        *((f"{labels}.consul", NoData()) for labels in ("_._tcp", "_._tcp.service", "_._v1.service")),
        ("web.service.a.b.consul", NxDomain()),
        ("web.service.dc2.DC.consul", ServiceLookup("web", datacenter="dc2")),
        ("web.service.dc.consul", ServiceLookup("web", datacenter="dc")),
        ("web.service.default.ns.consul", ServiceLookup("web")),
        ("v1.web.service.default.ns.default.ap.dc2.dc.consul", ServiceLookup("web", "v1", "dc2")),
        ("a.node.dc2.dc.default.ap.consul", NodeLookup("a", "dc2")),
        ("a.query.dc2.dc.consul", PreparedQueryLookup("a", "dc2")),
        ("web.service.team.ns.consul", NxDomain()),
        ("web.service.east.peer.consul", ServiceLookup("web", peer="east")),
        ("_web._v1.default.ns.east.peer.consul", ServiceLookup("web", "v1", peer="east")),
        ("a.node.East.peer.consul", NodeLookup("a", peer="east")),
        ("web.service.east.peer.dc2.dc.consul", NxDomain()),
        *((f"web.{keyword}.east.peer.consul", NxDomain()) for keyword in ("connect", "ingress", "query")),
        *((f"{labels}.consul", NoData()) for labels in ("peer", "east.peer", "node.east.peer")),
        ("web.service.dc1.dc.dc2.dc.consul", NxDomain()),
        ("web.service.default.ns.dc2.consul", NxDomain()),
        ("service.service.consul", ServiceLookup("service")),
        ("node.service.consul", ServiceLookup("node")),
        ("web.connect.consul", ServiceLookup("web", connect=True)),
        ("web.ingress.dc2.consul", ServiceLookup("web", datacenter="dc2", ingress=True)),
        ("a.b.query.consul", PreparedQueryLookup("a.b")),
        ("0a010203.addr.consul", AddressLookup(bytes((10, 1, 2, 3)))),
        ("0a010203.addr.any.thing.consul", AddressLookup(bytes((10, 1, 2, 3)))),
        ("f" * 32 + ".addr.consul", AddressLookup(b"\xff" * 16)),
        ("0a0102.addr.consul", NoData()),
        ("0a0102031.addr.consul", NxDomain()),
        ("0a01020 .addr.consul", NxDomain()),
        ("a.0a010203.addr.consul", NxDomain()),
        ("consul", ZoneApex()),
        ("foo.consul", NoData("foo")),
        ("sub.consul", ZoneApex()),
        ("web.service.sub.consul", ServiceLookup("web")),
        ("consul.org", OutOfZone()),
        ("xconsul", OutOfZone()),
        ("", OutOfZone()),
        ("4.3.2.1.in-addr.arpa", ReverseLookup(bytes((1, 2, 3, 4)), parse_name("3.2.1.in-addr.arpa"))),
        ("3.2.1.in-addr.arpa", ReverseLookup(b"", parse_name("3.2.1.in-addr.arpa"))),
        ("256.3.2.1.in-addr.arpa", ReverseLookup(b"", parse_name("3.2.1.in-addr.arpa"))),
        ("5.4.3.2.1.in-addr.arpa", ReverseLookup(b"", parse_name("3.2.1.in-addr.arpa"))),
        ("4.x.2.1.in-addr.arpa", ReverseLookup(b"", parse_name("2.1.in-addr.arpa"))),
        ("0." * 31 + "1.IP6.arpa", ReverseLookup(b"\x10" + bytes(15), parse_name("0." * 30 + "1.ip6.arpa"))),
        ("arpa", OutOfZone()),
        ("printer.home.arpa", OutOfZone()),
    ],
)
def test_classify_returns_lookup(name: str, lookup: Lookup) -> None:
    assert classify(parse_name(name), ZONES) == lookup


@pytest.mark.parametrize(
    ("name", "lookup"),
    [
        ("_web._tcp.consul", ServiceLookup("web")),
        ("_web._tcp.dc2.consul", ServiceLookup("web", "", "dc2")),
        ("_web._main.dc2.consul", ServiceLookup("web", "main", "dc2")),
        ("_web._tcp.a.b.consul", NxDomain()),
        ("web._tcp.consul", ServiceLookup("_tcp", "web")),
        ("_web._tcp.node.consul", NodeLookup("_web._tcp")),
    ],
)
def test_classify_accepts_srv_names_without_keyword(name: str, lookup: Lookup) -> None:
    assert classify(parse_name(name), ZONES) == lookup


def test_unset_alternative_domain_is_outside_zones() -> None:
    assert classify(parse_name("web.service.sub.example"), Zones(parse_name("consul"))) == OutOfZone()


labels = st.binary(min_size=1, max_size=63).filter(lambda label: _is_text(label)) | st.sampled_from(
    [b"service", b"node", b"query", b"addr", b"connect", b"consul", b"arpa", b"in-addr", b"_tcp", b"0a010203"]
)


def _is_text(label: bytes) -> bool:
    try:
        label.decode()
    except UnicodeDecodeError:
        return False
    return True


@given(name=st.lists(labels, max_size=6).map(tuple))
def test_classify_accepts_every_name(name: tuple[bytes, ...]) -> None:
    foreign = classify(name, ZONES) == OutOfZone()
    last = name[-1].lower() if name else b""
    assert foreign == (last != b"consul" and lowercase(name[-2:]) not in ((b"in-addr", b"arpa"), (b"ip6", b"arpa")))


@pytest.mark.parametrize("text", ["a" * 64, "a..b", ".a", "a." * 127 + "bc"])
def test_parse_name_rejects_invalid_names(text: str) -> None:
    with pytest.raises(ValueError):
        parse_name(text)


def test_parse_name_accepts_longest_name() -> None:
    assert len(parse_name("a." * 126 + "b")) == 127
