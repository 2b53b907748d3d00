"""Splitting and parsing of addresses. Source of the expectations: `SplitHostPort` and `ParseIP` in Go's `net`."""

from ipaddress import IPv4Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.identifiers import get_host, join_child_address, join_host_port, parse_ip, split_host_port

HOSTS = st.ip_addresses().map(str) | st.sampled_from(["Web.example", "localhost", "fe80::1%eth0", "::ffff:10.0.0.1"])


@given(HOSTS, st.integers(0, 65535))
def test_split_reverses_join_with_and_without_brackets(host: str, port: int) -> None:
    address = join_host_port(host, port)
    assert split_host_port(address) == split_host_port(address, 1) == (host, port)
    assert split_host_port(f"[{host}]:0{port}") == split_host_port(f"{host}:{port}") == (host, port)
    assert split_host_port(host, port) == split_host_port(f"[{host}]", port) == (host, port)
    assert get_host(address) == get_host(join_child_address(address, 2)) == host


@pytest.mark.parametrize("address", ["", "80", "a", "a:", "a:b", "a:-1", "a:65536", "a: 1", "a:1/2", "[::1]", "[::1]:"])
def test_address_without_a_valid_port_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match="expected host:port"):
        split_host_port(address)


@given(st.ip_addresses(v=4))
def test_each_spelling_of_a_mapped_address_is_ipv4(address: IPv4Address) -> None:
    mapped = address.ipv6_mapped
    assert {parse_ip(each) for each in (str(address), f"::FFFF:{address}", mapped.exploded, mapped.packed)} == {address}


def test_parsed_address_has_no_zone() -> None:
    assert str(parse_ip("FE80:0::1%eth0")) == "fe80::1"
