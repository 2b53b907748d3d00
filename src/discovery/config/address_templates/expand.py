"""Address templates: `{{ GetInterfaceIP "eth0" }}` in place of an IP address.

This module has the functions of HashiCorp's go-sockaddr, and `go_template` has the language.

Source: go-sockaddr's documentation of its template functions, Consul's results as observed, and the RFCs in `_RFC_NETWORKS`.
"""

import ipaddress
import itertools
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from discovery.syntax.regular_expressions import InvalidPattern, compile_pattern

from .go_template import Functions, render
from .go_template import TemplateError as TemplateError
from .interfaces import InterfaceAddress

Interfaces = list[InterfaceAddress]
type Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_EMPTY_HOST: Final = re.compile(r"(\[\])?(:\d+)?|unix://")


class NoAddressError(TemplateError):
    """Template that finds no address."""


def expand(
    text: str,
    interfaces: Callable[[], Interfaces],
    extra_functions: Functions | None = None,
    on_blank: Callable[[], object] = lambda: None,
) -> str:
    """Replace the templates in `text`. Call `interfaces` only if there is a template. Raise `TemplateError`.

    `on_blank` is called for each template in `text` that finds nothing.
    """
    if "{{" not in text:
        return text.strip()
    found = interfaces()
    functions = {**_create_functions(found), **(extra_functions or {})}
    return render(text, found, functions, _read_fields, on_blank).strip()


def expand_addresses(
    text: str,
    interfaces: Callable[[], Interfaces],
    extra_functions: Functions | None = None,
    on_blank: Callable[[], object] = lambda: None,
) -> str:
    """Replace the templates like `expand`. Raise `NoAddressError` if the result is empty, or a port without a host."""
    result = expand(text, interfaces, extra_functions, on_blank)
    if "{{" in text and any(_EMPTY_HOST.fullmatch(word) for word in result.split() or [""]):
        raise NoAddressError("the template finds no address")
    return result


def _create_functions(everything: Interfaces) -> Functions:
    forwardable = _include("flags", "forwardable", everything)
    preferred = _sort("default,type,size", _include("flags", "up", forwardable))
    private = _include("rfc", "6890", preferred)
    public = _exclude("rfc", "6890", preferred)
    by_size = _sort("type,size", everything)

    def get_interface_ip(pattern: str) -> str:
        return _get_attribute("address", _sort("type,size", _include("name", pattern, forwardable)))

    def get_interface_ips(pattern: str) -> str:
        return _join("address", " ", _include("name", pattern, by_size))

    return {
        "GetAllInterfaces": lambda: everything,
        "GetDefaultInterfaces": lambda: [interface for interface in everything if interface.default],
        "GetPrivateInterfaces": lambda: private,
        "GetPublicInterfaces": lambda: public,
        "GetPrivateIP": lambda: _get_attribute("address", private),
        "GetPrivateIPs": lambda: _join("address", " ", _include("rfc", "6890", _sort("type,size", forwardable))),
        "GetPublicIP": lambda: _get_attribute("address", public),
        "GetPublicIPs": lambda: _join("address", " ", _exclude("rfc", "6890", by_size)),
        "GetInterfaceIP": get_interface_ip,
        "GetInterfaceIPs": get_interface_ips,
        "include": _include,
        "exclude": _exclude,
        "sort": _sort,
        "limit": _limit,
        "offset": _offset,
        "unique": _remove_duplicates,
        "math": _calculate,
        "attr": _get_attribute,
        "join": _join,
    }


def _choose[T](choices: Mapping[str, T], name: str, kind: str) -> T:
    if name.lower() not in choices:
        raise TemplateError(f'unknown {kind} "{name}"; expected one of {", ".join(choices)}')
    return choices[name.lower()]


# --- Attributes -----------------------------------------------------------------------------------------------------


def _get_network(interface: InterfaceAddress) -> Network:
    return ipaddress.ip_network(f"{interface.address}/{interface.prefix}", strict=False)


def _format_cidr(interface: InterfaceAddress) -> str:
    return f"{interface.address}/{interface.prefix}".removesuffix(f"/{interface.address.max_prefixlen}")


def _get_usable(interface: InterfaceAddress, end: int) -> object:
    """Return a usable host address of the interface's network: the first if `end` is 0, and the last if `end` is -1."""
    network = _get_network(interface)
    return network[end] + (1 + 2 * end if network.version == 4 and network.num_addresses > 2 else 0)


def _list_flags(interface: InterfaceAddress) -> list[str]:
    states = (interface.up, interface.broadcast, interface.loopback, interface.point_to_point, interface.multicast)
    return [name for name, is_set in zip(_INTERFACE_FLAGS, states, strict=True) if is_set]


_INTERFACE_FLAGS: Final = ("up", "broadcast", "loopback", "point-to-point", "multicast")
_ATTRIBUTES: Final[Mapping[str, Callable[[InterfaceAddress], object]]] = {
    "address": lambda interface: interface.address,
    "host": lambda interface: interface.address,
    "string": _format_cidr,
    "name": lambda interface: interface.name,
    "flags": lambda interface: "|".join(_list_flags(interface)).replace("-", "") or "0",
    "type": lambda interface: f"IPv{interface.address.version}",
    "port": lambda _: 0,
    "network": lambda interface: _get_network(interface).network_address,
    "netmask": lambda interface: _get_network(interface).netmask,
    "broadcast": lambda interface: _get_network(interface).broadcast_address,
    "mask_bits": lambda interface: interface.prefix,
    "size": lambda interface: _get_network(interface).num_addresses,
    "first_usable": lambda interface: _get_usable(interface, 0),
    "last_usable": lambda interface: _get_usable(interface, -1),
    "binary": lambda interface: f"{interface.address:b}",
    "hex": lambda interface: interface.address.packed.hex(),
    "octets": lambda interface: " ".join(map(str, interface.address.packed)),
    "uint32": lambda interface: int(interface.address),
    "uint128": lambda interface: int(interface.address),
}


def _read_fields(value: object) -> Mapping[str, object]:
    if not isinstance(value, InterfaceAddress):
        return {}
    fields = {"Name": "name", "Flags": "flags", "Type": "type", "SockAddr": "string"}
    return {"Interface": value, **{field: _get_attribute(name, value) for field, name in fields.items()}}


def _get_attribute(name: str, interfaces: object) -> str:
    """Return an attribute of an interface, or of the first one in a list."""
    if not isinstance(interfaces, InterfaceAddress | list):
        raise TemplateError(f"attr expects interfaces, got {interfaces!r}")
    return _join(name, "", interfaces[:1] if isinstance(interfaces, list) else [interfaces])


def _join(name: str, separator: str, interfaces: Interfaces) -> str:
    read = _choose(_ATTRIBUTES, name, "attribute")
    return separator.join(str(read(interface)) for interface in interfaces)


# --- Selection ------------------------------------------------------------------------------------------------------

type _Test = Callable[[InterfaceAddress], bool]

_DOCUMENTATION: Final = "192.0.2.0/24 198.51.100.0/24 203.0.113.0/24"
_PRIVATE_USE: Final = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"
_NOT_FORWARDABLE: Final = (
    f"0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 {_DOCUMENTATION} 240.0.0.0/4 "
    "::/127 ::ffff:0:0/96 2001:db8::/32 2001:10::/28 fe80::/10"
)
_RFC_NETWORKS: Final = {
    "919": "255.255.255.255/32",
    "1112": "224.0.0.0/4",
    "1122": "0.0.0.0/8 127.0.0.0/8",
    "1918": _PRIVATE_USE,
    "2544": "198.18.0.0/15",
    "2765": "::ffff:0:0/96",
    "2928": "2001::/23",
    "3056": "2002::/16",
    "3068": "192.88.99.0/24 2002:c058:6301::/120",
    "3171": "224.0.0.0/4",
    "3330": f"{_PRIVATE_USE} 0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.2.0/24 192.88.99.0/24 198.18.0.0/15 224.0.0.0/3",
    "3849": "2001:db8::/32",
    "3927": "169.254.0.0/16",
    "4038": "::ffff:0:0/96",
    "4193": "fc00::/7",
    "4291": "::/96 ::ffff:0:0/96 fe80::/9 ff00::/8",
    "4380": "2001::/32",
    "4773": "2001::/23",
    "4843": "2001:10::/28",
    "5180": "2001:2::/48",
    "5735": f"{_DOCUMENTATION} 198.18.0.0/15",
    "5737": _DOCUMENTATION,
    "6052": "64:ff9b::/96",
    "6333": "192.0.0.0/29",
    "6598": "100.64.0.0/10",
    "6666": "100::/64",
    # The RFC lists 2001::/23. With go-sockaddr's wider range, a configuration selects the same address as in Consul.
    "6890": f"{_NOT_FORWARDABLE} {_PRIVATE_USE} 100.64.0.0/10 192.88.99.0/24 198.18.0.0/15 "
    "64:ff9b::/96 100::/64 2001::/16 2002::/16 fc00::/7",
    "7335": "192.0.0.0/29",
}


def _include(selector: str, value: str, interfaces: Interfaces) -> Interfaces:
    """Return the interfaces that match `value`. If it lists several networks or RFCs, the result follows their order."""
    tests = _choose(_SELECTORS, selector, "selector")(value)
    return list(dict.fromkeys(interface for test in tests for interface in interfaces if test(interface)))


def _exclude(selector: str, value: str, interfaces: Interfaces) -> Interfaces:
    included = _include(selector, value, interfaces)
    return [interface for interface in interfaces if interface not in included]


def _test_pattern(attribute: str, pattern: str) -> _Test:
    try:
        expression = compile_pattern(pattern)
    except InvalidPattern as error:
        raise TemplateError(f'"{pattern}" is not a regular expression: {error}') from None
    return lambda interface: expression.search(_get_attribute(attribute, interface)) is not None


def _test_networks(texts: str) -> _Test:
    """Return a test of whether the whole network of an interface is within one of the space-separated networks."""
    try:
        networks = [ipaddress.ip_network(text, strict=False) for text in texts.split(" ")]
    except ValueError as error:
        raise TemplateError(str(error)) from None
    return lambda interface: any(interface.address in one and interface.prefix >= one.prefixlen for one in networks)


def _test_type(names: str) -> _Test:
    versions = {"ip": (4, 6), "ipv4": (4,), "ipv6": (6,), "unix": ()}
    wanted = [version for name in names.split("|") for version in _choose(versions, name, "type")]
    return lambda interface: interface.address.version in wanted


def _test_flags(text: str) -> _Test:
    """Return a predicate for the `|`-separated names in `text`, which are interface flags or properties of addresses.

    An interface matches if it has all of the named flags, or if its address has any of the named properties.
    """
    names = text.lower().split("|")
    tests = [_choose(_PROPERTIES, name, "flag") for name in names]
    flags = set(names) & set(_INTERFACE_FLAGS)
    return lambda interface: any(test(interface) for test in tests) or (bool(flags) and flags <= set(_list_flags(interface)))


_is_private: Final = _test_networks(_RFC_NETWORKS["6890"])
_is_not_forwardable: Final = _test_networks(_NOT_FORWARDABLE)
_is_not_global: Final = _test_networks("0.0.0.0/32 127.0.0.0/8 169.254.0.0/16 224.0.0.0/4 ::/127 fe80::/10 ff00::/8")
_PROPERTIES: Final[Mapping[str, _Test]] = {
    **dict.fromkeys(_INTERFACE_FLAGS, lambda _: False),
    "down": lambda interface: not interface.up,
    "loopback": lambda interface: interface.address.is_loopback,
    "multicast": lambda interface: interface.address.is_multicast,
    "unspecified": lambda interface: interface.address.is_unspecified,
    "forwardable": lambda interface: not _is_not_forwardable(interface),
    "global unicast": lambda interface: not _is_not_global(interface),
    "link-local unicast": lambda interface: interface.address.is_link_local,
    "link-local multicast": _test_networks("224.0.0.0/24 ff02::/16"),
    "interface-local multicast": _test_networks("ff01::/16"),
}
_SELECTORS: Final[Mapping[str, Callable[[str], list[_Test]]]] = {
    "name": lambda value: [_test_pattern("name", value)],
    "address": lambda value: [_test_pattern("string", value)],
    "port": lambda value: [_test_pattern("port", value)],
    "network": lambda value: [_test_networks(text) for text in value.split("|")],
    "size": lambda value: [lambda interface: str(interface.prefix) in value.split("|")],
    "type": lambda value: [_test_type(value)],
    **dict.fromkeys(("flag", "flags"), lambda value: [_test_flags(value)]),
    **dict.fromkeys(
        ("rfc", "rfcs"), lambda value: [_test_networks(_choose(_RFC_NETWORKS, one, "RFC")) for one in value.split("|")]
    ),
}


# --- Order and calculation ------------------------------------------------------------------------------------------

_SORT_KEYS: Final[Mapping[str, Callable[[InterfaceAddress], Any]]] = {
    "default": lambda interface: not interface.default,
    "private": lambda interface: not _is_private(interface),
    "name": lambda interface: interface.name,
    "port": lambda _: 0,
    "type": lambda interface: interface.address.version,
    "size": lambda interface: interface.prefix,
    "address": lambda interface: int(interface.address),
}


def _sort(criteria: str, interfaces: Interfaces) -> Interfaces:
    """Sort by a comma-separated list of criteria. A `-` before a criterion reverses its order."""
    clauses = [clause.strip().lower() for clause in criteria.split(",")]
    keys = [_choose(_SORT_KEYS, clause.lstrip("+-"), "sort order") for clause in clauses]

    def is_before(one: InterfaceAddress, other: InterfaceAddress) -> bool:
        for clause, key in zip(clauses, keys, strict=True):
            is_comparable = one.address.version == other.address.version or not clause.endswith(("size", "address"))
            if is_comparable and key(one) != key(other):
                return bool(key(one) < key(other)) != clause.startswith("-")
        return False

    # Sizes and addresses of IPv4 and IPv6 have no order, so the algorithm matters. Go sorts short lists by insertion.
    result: Interfaces = []
    for interface in interfaces:
        position = len(result)
        while position and is_before(interface, result[position - 1]):
            position -= 1
        result.insert(position, interface)
    return result


def _limit(count: int, interfaces: Interfaces) -> Interfaces:
    if count < 0:
        raise TemplateError(f"limit {count} is negative")
    return interfaces[:count]


def _offset(count: int, interfaces: Interfaces) -> Interfaces:
    if abs(count) > len(interfaces):
        raise TemplateError(f"offset {count} exceeds the number of addresses, {len(interfaces)}")
    return interfaces[count:]


def _remove_duplicates(name: str, interfaces: Interfaces) -> Interfaces:
    """Keep only the first of consecutive interfaces that have the same name or the same address, as `name` selects."""
    read = _choose({"name": _ATTRIBUTES["name"], "address": _format_cidr}, name, "attribute")
    return [next(run) for _, run in itertools.groupby(interfaces, read)]


def _calculate(operation: str, value: str, interfaces: Interfaces) -> Interfaces:
    # The number of all IPv6 addresses has 39 digits.
    pattern = _choose({"address": r"[+-]\d{1,39}", "network": r"[+-]\d{1,39}", "mask": r"\d{1,39}"}, operation, "operation")
    if not re.fullmatch(pattern, value):
        raise TemplateError(f'math "{operation}" cannot use "{value}"; address and network need a sign, mask has none')
    return [_calculate_one(operation.lower(), int(value), interface) for interface in interfaces]


def _calculate_one(operation: str, number: int, interface: InterfaceAddress) -> InterfaceAddress:
    """Apply one operation of the template function `math` to an address.

    A result that is out of range wraps around, either within the network or within the whole address space.
    """
    address = interface.address
    network = _get_network(interface)
    if operation == "address":
        return replace(interface, address=type(address)((int(address) + number) % 2**address.max_prefixlen))
    if operation == "network":
        return replace(interface, address=network[number % network.num_addresses])
    if number > address.max_prefixlen:
        raise TemplateError(f"mask {number} is too long for {address}")
    masked = _get_network(replace(interface, prefix=number)).network_address
    return replace(interface, address=masked, prefix=min(number, interface.prefix))
