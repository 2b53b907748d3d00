"""Tests of listen addresses and advertised addresses."""

import re

import pytest

from discovery.config.address_templates.interfaces import InterfaceAddress, list_interfaces
from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES

from .helpers import BASE, LOOPBACK, MACHINE, interface, load_fragments, load_options, read_error

DATA = 'data_dir = "/d" node_name = "n"\n'

NOTHING = '"{{ GetInterfaceIP `no` }}"'
REMEDY = "Set bind_addr to the address at which other agents reach this machine."


def detect_address(interfaces: list[InterfaceAddress], bind: str = "0.0.0.0") -> str:
    """Return the advertised address of an agent that binds to all interfaces."""
    return load_fragments(DATA, f'bind_addr = "{bind}"', interfaces=interfaces).options.advertise_addr


def read_detection_error(interfaces: list[InterfaceAddress], bind: str = "0.0.0.0") -> str:
    return read_error(f'bind_addr = "{bind}"', base=DATA, interfaces=interfaces)


@pytest.mark.parametrize(
    "cidr",
    ["10.1.2.3/8", "100.64.0.1/10", "169.254.1.1/16", "172.31.0.1/12", "192.0.0.8/24", "192.0.2.1/24", "192.168.1.1/24"],
)
def test_only_private_address_is_advertised(cidr: str) -> None:
    assert detect_address([*LOOPBACK, interface("a", "8.8.8.8/24"), interface("b", cidr)]) == cidr.partition("/")[0]


@pytest.mark.parametrize(
    "cidr", ["100.128.0.1/10", "172.32.0.1/12", "192.88.99.1/24", "198.18.0.1/15", "8.8.8.8/8", "240.0.0.1/8"]
)
def test_public_address_is_not_advertised_by_default(cidr: str) -> None:
    assert read_detection_error([*LOOPBACK, interface("a", cidr)]) == (
        f"No private IPv4 address found. {REMEDY} Found: {cidr.partition('/')[0]} (flags-1.hcl:1:1)"
    )


def test_private_address_is_advertised_without_configuration() -> None:
    assert load_fragments(DATA).options.advertise_addr == "10.0.0.7"
    assert load_fragments(DATA).options.bind_addr == "0.0.0.0"


def test_several_private_addresses_require_configuration() -> None:
    two = [*MACHINE, interface("eth1", "192.168.0.1/24")]
    assert read_detection_error(two) == (
        "Multiple private IPv4 addresses found. Please configure one with 'bind' and/or 'advertise'. "
        "Found: 10.0.0.7, 192.168.0.1 (flags-1.hcl:1:1)"
    )
    assert load_fragments(DATA, 'advertise_addr = "192.168.0.1"', interfaces=two).options.advertise_addr == "192.168.0.1"


def test_addresses_of_inactive_interfaces_are_ignored() -> None:
    assert detect_address([*MACHINE, interface("eth1", "10.9.9.9/24", up=False)]) == "10.0.0.7"


def test_loopback_address_is_advertised_without_a_network() -> None:
    assert detect_address(LOOPBACK) == "127.0.0.1"


@pytest.mark.parametrize("bind", ["::", "[::]"])
def test_only_public_ipv6_address_is_advertised(bind: str) -> None:
    assert detect_address(MACHINE, bind) == "2600::7"


@pytest.mark.parametrize("cidr", ["2001:db8::1/64", "fd00::1/64", "fe80::1/64", "fec0::1/64"])
def test_private_ipv6_address_is_not_advertised_by_default(cidr: str) -> None:
    assert read_detection_error([*LOOPBACK, interface("a", cidr)], "::") == (
        f"No public IPv6 address found. {REMEDY} Found: {cidr.partition('/')[0]} (flags-1.hcl:1:1)"
    )


def test_unreadable_interfaces_are_reported() -> None:
    def broken() -> list[InterfaceAddress]:
        raise OSError(1, "Operation not permitted")

    with pytest.raises(ConfigError, match="Error detecting private IPv4 address: Operation not permitted"):
        load(FEATURES, Sources(fragments=(DATA,)), broken)
    with pytest.raises(ConfigError, match=r'retry_join: error parsing "{{ GetPrivateIP }}": .*Operation not permitted'):
        load(FEATURES, Sources(fragments=(DATA, 'bind_addr = "127.0.0.1" retry_join = ["{{ GetPrivateIP }}"]')), broken)


def test_interfaces_are_read_only_if_needed() -> None:
    def untouchable() -> list[InterfaceAddress]:
        raise AssertionError

    assert load(FEATURES, Sources(fragments=(DATA, 'bind_addr = "127.0.0.1"')), untouchable).options.advertise_addr == "127.0.0.1"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('bind_addr = ""', "bind_addr cannot be empty"),
        ('bind_addr = "here"', "bind_addr cannot be empty: invalid ip address: here"),
        ('bind_addr = "{{ GetInterfaceIP \\"nope\\" }}"', "bind_addr cannot be empty: the template finds no address"),
        (
            'bind_addr = "127.0.0.1 127.0.0.2"',
            "bind_addr cannot contain multiple addresses. Use 'addresses.{dns,http,https}' instead.",
        ),
        ('bind_addr = "unix:///run/d"', "bind_addr cannot be a unix socket"),
    ],
)
def test_invalid_bind_addresses_are_refused(text: str, message: str) -> None:
    assert read_error(text, base=DATA) == f"{message} (flags-1.hcl:1:1)"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('advertise_addr = "0.0.0.0"', "Advertise address cannot be 0.0.0.0, :: or [::]"),
        ('advertise_addr = "[::]"', "Advertise address cannot be 0.0.0.0, :: or [::]"),
        ('advertise_addr_wan = "::"', "Advertise WAN address cannot be 0.0.0.0, :: or [::]"),
        ('advertise_addr = "host"', "advertise_addr: invalid ip address: host"),
        ('advertise_addr = "10.0.0.1 10.0.0.2"', "advertise_addr: multiple addresses found: 10.0.0.1 10.0.0.2"),
        ('advertise_addr_wan = "host"', "advertise_addr_wan: invalid ip address: host"),
        ('serf_lan = "unix:///x"', "serf_lan cannot be a unix socket"),
        ('serf_wan = "1.1.1.1 2.2.2.2"', "serf_wan: multiple addresses found: 1.1.1.1 2.2.2.2"),
        ('advertise_addr_ipv4 = "::1"', "advertise_addr_ipv4 must be an ipv4 address"),
        ('advertise_addr_ipv6 = "1.1.1.1"', "advertise_addr_ipv6 must be an ipv6 address"),
        ('advertise_addr_wan_ipv4 = "::1"', "advertise_addr_wan_ipv4 must be an ipv4 address"),
        ('advertise_addr_wan_ipv6 = "1.1.1.1"', "advertise_addr_wan_ipv6 must be an ipv6 address"),
        ('client_addr = "host"', "client_addr: invalid ip address: host"),
        ('client_addr = "unix:///x"', "client_addr cannot be a unix socket"),
        ('recursors = ["0.0.0.0"]', "DNS recursor address cannot be 0.0.0.0, :: or [::]"),
        ('recursors = ["unix:///x"]', "DNS Recursors cannot be unix sockets: unix:///x"),
        (
            'recursors = ["8.8.8.888"]',
            "Invalid recursor address: 8.8.8.888 is not an IP address or a host name, with an optional :port",
        ),
        ('recursors = ["8.8.8.8:x"]', "Invalid recursor address: 8.8.8.8:x has no valid port"),
        ('recursors = ["8.8.8.8:"]', "Invalid recursor address: 8.8.8.8: has no valid port"),
        ('recursors = ["[::1]:65536"]', "Invalid recursor address: [::1]:65536 has no valid port"),
        (
            'retry_join = ["{{ foo }}"]',
            'retry_join: error parsing "{{ foo }}": unknown function foo; expected one of GetAllInterfaces, '
            "GetDefaultInterfaces, GetPrivateInterfaces, GetPublicInterfaces, GetPrivateIP, GetPrivateIPs, GetPublicIP, "
            "GetPublicIPs, GetInterfaceIP, GetInterfaceIPs, include, exclude, sort, limit, offset, unique, math, attr, join, "
            "GetRouteIP, and, or, not, len, index, slice, print, println, printf, eq, ne, lt, le, gt, ge",
        ),
    ],
)
def test_invalid_addresses_are_refused(text: str, message: str) -> None:
    assert read_error(text) == f"{message} (flags-1.hcl:1:1)"


@pytest.mark.parametrize("name", ["dns", "http", "https"])
def test_invalid_listen_addresses_are_refused(name: str) -> None:
    assert read_error(f'addresses {{ {name} = "host" }}') == f"addresses.{name}: invalid ip address: host (flags-1.hcl:1:13)"


def test_dns_refuses_unix_sockets() -> None:
    assert read_error('addresses { dns = "unix:///x" }') == "addresses.dns cannot be a unix socket (flags-1.hcl:1:13)"


def test_invalid_address_does_not_hide_other_errors() -> None:
    message = read_error('bind_addr = "here" client_addr = "there" ports { http = 70000 }', base=DATA)
    assert message.startswith("3 errors occurred:\n")
    for expected_error in (
        "bind_addr cannot be empty",
        "client_addr: invalid ip address: there",
        "ports.http: invalid port: 70000",
    ):
        assert expected_error in message


def test_listen_addresses_default_to_client_addr() -> None:
    found = load_options('client_addr = "127.0.0.2 {{ GetPrivateIP }}" addresses { http = "unix:///run/d 127.0.0.3" https = "" }')
    assert found.client_addr == ("127.0.0.2", "10.0.0.7")
    assert found.addresses.dns == ("127.0.0.2", "10.0.0.7")
    assert found.addresses.http == ("unix:///run/d", "127.0.0.3")
    assert found.addresses.https == ("127.0.0.2", "10.0.0.7")


def test_empty_client_addr_disables_client_interfaces() -> None:
    assert load_options('client_addr = ""').addresses.http == ()
    assert load_fragments(DATA, 'client_addr = "" encrypt = "cg8StVXbQJ0gPvMd9o7yrg=="').warnings == (
        "client_addr is empty, client services (DNS, HTTP, HTTPS, GRPC) will not be listening for connections",
    )


def test_templates_work_in_all_address_keys() -> None:
    ip = "{{ GetPrivateIP }}"
    found = load_fragments(
        f'''
        data_dir = "/d"
        bind_addr = "{ip}" advertise_addr = "{ip}" advertise_addr_wan = "{ip}" serf_lan = "{ip}" serf_wan = "{ip}"
        client_addr = "{ip}" recursors = ["{ip}"] retry_join = ["{ip}"] start_join = ["{ip}"]
        retry_join_wan = ["{ip}"] start_join_wan = ["{ip}"] addresses {{ dns = "{ip}" http = "{ip}" https = "{ip}" }}
        '''
    ).options
    for key in ("bind_addr", "advertise_addr", "advertise_addr_wan", "serf_lan", "serf_wan"):
        assert getattr(found, key) == "10.0.0.7"
    for key in ("client_addr", "recursors", "retry_join", "start_join", "retry_join_wan", "start_join_wan"):
        assert getattr(found, key) == ("10.0.0.7",)
    assert found.addresses.dns == found.addresses.http == found.addresses.https == ("10.0.0.7",)


@pytest.mark.parametrize(
    ("key", "text"),
    [
        *((key, f"{key} = NOTHING") for key in ("advertise_addr", "advertise_addr_wan", "serf_lan", "client_addr")),
        *((key, f'{key} = [NOTHING, "10.0.0.1"]') for key in ("retry_join", "start_join_wan", "recursors")),
        ("addresses.http", "addresses { http = NOTHING }"),
        ("retry_join", 'retry_join = ["{{ GetInterfaceIP `no` }}:8301"]'),
    ],
)
def test_template_without_result_is_ignored_with_a_warning(key: str, text: str) -> None:
    loaded = load_fragments(BASE, text.replace("NOTHING", NOTHING))
    assert loaded.options == load_options(re.sub(r'NOTHING|"{{.*"', '""', text))
    assert any(warning.startswith(key) and "finds no address" in warning for warning in loaded.warnings)


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("bind_addr", "bind_addr = NOTHING"),
        ("serf_lan", 'bind_addr = "0.0.0.0" advertise_addr = "10.0.0.7" serf_lan = NOTHING'),
        ("addresses.http", 'client_addr = "0.0.0.0" addresses { http = NOTHING }'),
    ],
)
def test_template_without_result_must_not_expose_a_port(key: str, text: str) -> None:
    with pytest.raises(ConfigError, match=f"{key} cannot be empty: the template finds no address"):
        load_options(text.replace("NOTHING", NOTHING))


@pytest.mark.parametrize(
    ("template", "is_reported"),
    [
        ("{{ GetInterfaceIP `no` }}", True),
        ("{{ range GetAllInterfaces | include `name` `no` }}{{ .Address }} {{ end }}", True),
        ("{{ $a := GetInterfaceIP `no` }}{{ or $a GetPrivateIP }}", False),
    ],
)
def test_template_without_result_next_to_an_address_gives_a_warning(template: str, is_reported: bool) -> None:
    loaded = load_fragments(BASE, f'client_addr = "127.0.0.1 {template}"')
    assert any(each.startswith("client_addr") and "finds no address" in each for each in loaded.warnings) == is_reported


def test_template_can_return_several_hosts() -> None:
    text = r'retry_join = ["{{ GetAllInterfaces | include \"name\" \"eth0\" | join \"address\" \" \" }}", "host:8301"]'
    assert load_options(text).retry_join == ("10.0.0.7", "2600::7", "host:8301")


def test_duplicate_recursors_are_removed_in_order() -> None:
    found = load_options('recursors = ["8.8.4.4:53", "8.8.8.8", "8.8.4.4:53", "::1", "[::1]:5353"]').recursors
    assert found == ("8.8.4.4:53", "8.8.8.8", "::1", "[::1]:5353")


def test_tagged_addresses_include_lan_and_wan() -> None:
    found = load_options(
        """
        advertise_addr = "10.0.0.1" advertise_addr_wan = "2600::1"
        advertise_addr_ipv6 = "fd00::1" advertise_addr_wan_ipv4 = "1.2.3.4"
        tagged_addresses { lan = "9.9.9.9" vpn = "10.9.0.1" }
        """
    )
    assert found.tagged_addresses == {
        "lan": "10.0.0.1", "lan_ipv4": "10.0.0.1", "lan_ipv6": "fd00::1",
        "wan": "2600::1", "wan_ipv4": "1.2.3.4", "wan_ipv6": "2600::1",
        "vpn": "10.9.0.1",
    }  # fmt: skip


def test_gossip_addresses_default_to_bind_addr() -> None:
    assert (load_options().serf_lan, load_options().serf_wan) == ("127.0.0.1", "127.0.0.1")
    found = load_options('serf_lan = "127.0.0.2" serf_wan = "127.0.0.3"')
    assert (found.bind_addr, found.serf_lan, found.serf_wan) == ("127.0.0.1", "127.0.0.2", "127.0.0.3")


def test_list_interfaces_includes_loopback() -> None:
    found = [one for one in list_interfaces() if one.loopback]
    assert "127.0.0.1" in [str(one.address) for one in found]
    assert all(one.up and not one.broadcast and not one.point_to_point for one in found)
