"""Address templates: `{{ GetInterfaceIP "eth0" }}` in place of an IP address.

This is a part of the template language of HashiCorp's go-sockaddr: the functions and filters below, connected with `|`.
Everything else is refused with a list of the supported names. An empty result means that no address was found.

Source: go-sockaddr's documentation of its template functions.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

from msgspec.structs import replace

from .interfaces import InterfaceAddress, IpAddress

Interfaces: TypeAlias = list[InterfaceAddress]
Network: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network

_TEMPLATE: Final = re.compile(r"(?:\s*\{\{-\s|\{\{)(.*?)(?:\s-\}\}\s*|\}\})", re.DOTALL)
"""A `-` inside the braces also removes the white space outside."""
_WORD: Final = re.compile(r'\s*(?:"((?:[^"\\]|\\.)*)"|`([^`]*)`|([^\s"`]+))')


class TemplateError(ValueError):
    """Error in a template. The text states the reason."""


def expand(text: str, interfaces: Callable[[], Interfaces]) -> str:
    """Replace the templates in `text`. Call `interfaces` only if there is a template. Raise `TemplateError`."""
    return _TEMPLATE.sub(lambda match: _evaluate_template(match[1], interfaces()), text).strip()


def _evaluate_template(expression: str, interfaces: Interfaces) -> str:
    """Return the result of one template, given without its braces."""
    source, *stages = [_split_words(stage) for stage in _split_filters(expression)]
    value: Interfaces | str = _evaluate_source(source, interfaces)
    for name, *arguments in stages:
        if isinstance(value, str):
            raise TemplateError(f"{name} expects interfaces, but the part before it returns text in {{{{{expression}}}}}")
        value = _apply_filter(name, arguments, value)
    if not isinstance(value, str):
        raise TemplateError(f'{{{{{expression}}}}} returns interfaces, not addresses; append | attr "address"')
    return value


def _split_filters(expression: str) -> list[str]:
    """Split a template at each `|` outside quotes."""
    return re.findall(r'(?:[^|"`]|"(?:[^"\\]|\\.)*"|`[^`]*`)+', expression) or [""]


def _split_words(stage: str) -> list[str]:
    words = ["".join(groups) for groups in _WORD.findall(stage)]
    if not words:
        raise TemplateError("a template and its parts between | must not be empty")
    return words


# --- Functions ------------------------------------------------------------------------------------------------------


def _list_forwardable(interfaces: Interfaces) -> Interfaces:
    return [interface for interface in interfaces if interface.up and interface.is_forwardable]


def _sort_by_preference(interfaces: Interfaces) -> Interfaces:
    """Sort the default interface first, then IPv4 before IPv6, then large networks before small ones."""
    return sorted(interfaces, key=lambda interface: (not interface.default, *_size_key(interface)))


def _size_key(interface: InterfaceAddress) -> tuple[int, int]:
    return interface.address.version, interface.prefix


def _list_private(interfaces: Interfaces) -> Interfaces:
    return [interface for interface in _sort_by_preference(_list_forwardable(interfaces)) if interface.is_private]


def _list_public(interfaces: Interfaces) -> Interfaces:
    return [interface for interface in _sort_by_preference(_list_forwardable(interfaces)) if not interface.is_private]


def _first_address(interfaces: Interfaces) -> str:
    return str(interfaces[0].address) if interfaces else ""


def _join_addresses(interfaces: Interfaces) -> str:
    return " ".join(str(interface.address) for interface in interfaces)


def _select_by_name(interfaces: Interfaces, name: str) -> Interfaces:
    return [interface for interface in interfaces if interface.name == name]


_FUNCTIONS: Final[Mapping[str, Callable[[Interfaces], Interfaces | str]]] = {
    "GetAllInterfaces": lambda interfaces: interfaces,
    "GetDefaultInterfaces": lambda interfaces: [interface for interface in interfaces if interface.default],
    "GetPrivateInterfaces": _list_private,
    "GetPublicInterfaces": _list_public,
    "GetPrivateIP": lambda interfaces: _first_address(_list_private(interfaces)),
    "GetPrivateIPs": lambda interfaces: _join_addresses(_list_private(interfaces)),
    "GetPublicIP": lambda interfaces: _first_address(_list_public(interfaces)),
    "GetPublicIPs": lambda interfaces: _join_addresses(_list_public(interfaces)),
}
_FUNCTIONS_WITH_NAME: Final[Mapping[str, Callable[[Interfaces], str]]] = {
    "GetInterfaceIP": lambda interfaces: _first_address(_sort_by_preference(_list_forwardable(interfaces))),
    "GetInterfaceIPs": lambda interfaces: _join_addresses(sorted(interfaces, key=_size_key)),
}


def _evaluate_source(words: list[str], interfaces: Interfaces) -> Interfaces | str:
    name, *arguments = words
    if name in _FUNCTIONS_WITH_NAME and len(arguments) == 1:
        return _FUNCTIONS_WITH_NAME[name](_select_by_name(interfaces, arguments[0]))
    if name in _FUNCTIONS and not arguments:
        return _FUNCTIONS[name](interfaces)
    if name in _FUNCTIONS or name in _FUNCTIONS_WITH_NAME:
        raise TemplateError(f"{name} takes {'the name of one interface' if name in _FUNCTIONS_WITH_NAME else 'no argument'}")
    raise TemplateError(f"unknown function {name}; expected one of {', '.join([*_FUNCTIONS, *_FUNCTIONS_WITH_NAME])}")


# --- Filters --------------------------------------------------------------------------------------------------------


def _apply_filter(name: str, arguments: list[str], interfaces: Interfaces) -> Interfaces | str:
    match name, arguments:
        case "include", [by, value]:
            return [interface for interface in interfaces if _matches(interface, by, value)]
        case "exclude", [by, value]:
            return [interface for interface in interfaces if not _matches(interface, by, value)]
        case "sort", [by]:
            return _sort_interfaces(interfaces, by)
        case "limit", [count] if count.isdecimal():
            return interfaces[: int(count)]
        case "offset", [count] if count.removeprefix("-").isdecimal():
            return interfaces[int(count) :]
        case "unique", [by] if by in _PROPERTIES:
            return _remove_duplicates(interfaces, _PROPERTIES[by])
        case "math", [by, number] if by in _MATH_OPERATIONS and re.fullmatch(r"[+-]\d+", number):
            return [_MATH_OPERATIONS[by](interface, int(number)) for interface in interfaces]
        case "attr", [by] if by in _PROPERTIES:
            return _PROPERTIES[by](interfaces[0]) if interfaces else ""
        case "join", [by, between] if by in _PROPERTIES:
            return between.join(_PROPERTIES[by](interface) for interface in interfaces)
    raise TemplateError(
        f"unknown filter {' '.join([name, *arguments])}; expected include or exclude with a property and a value, sort, limit, "
        "offset, math with address or network and a number, or unique, attr or join with one of "
        f" {', '.join(_PROPERTIES)}"
    )


def _remove_duplicates(interfaces: Interfaces, attribute: Callable[[InterfaceAddress], str]) -> Interfaces:
    first: dict[str, InterfaceAddress] = {}
    for interface in interfaces:
        first.setdefault(attribute(interface), interface)
    return list(first.values())


def _get_network(interface: InterfaceAddress) -> Network:
    return ipaddress.ip_network(f"{interface.address}/{interface.prefix}", strict=False)


def _add_to_address(interface: InterfaceAddress, number: int) -> InterfaceAddress:
    return replace(interface, address=_create_address(int(interface.address) + number, interface))


def _pick_from_network(interface: InterfaceAddress, number: int) -> InterfaceAddress:
    """Return an address of the network: `number` counts from its start, or from its end if it is negative."""
    network = _get_network(interface)
    base = network.network_address if number >= 0 else network.broadcast_address
    return replace(interface, address=_create_address(int(base) + number, interface))


def _create_address(number: int, like: InterfaceAddress) -> IpAddress:
    try:
        return type(like.address)(number)
    except ipaddress.AddressValueError as error:
        raise TemplateError(f"math on {like.address} does not result in a valid address: {error}") from None


_PROPERTIES: Final[Mapping[str, Callable[[InterfaceAddress], str]]] = {
    "address": lambda interface: str(interface.address),
    "name": lambda interface: interface.name,
    "network": lambda interface: str(_get_network(interface).network_address),
    "size": lambda interface: str(interface.prefix),
}
_MATH_OPERATIONS: Final[Mapping[str, Callable[[InterfaceAddress, int], InterfaceAddress]]] = {
    "address": _add_to_address,
    "network": _pick_from_network,
}
_RFC_NETWORKS: Final[Mapping[str, tuple[str, ...]]] = {
    "1918": ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),
    "3927": ("169.254.0.0/16",),
    "4193": ("fc00::/7",),
    "5737": ("192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24"),
    "6598": ("100.64.0.0/10",),
}


def _matches(interface: InterfaceAddress, by: str, value: str) -> bool:
    """Return whether a property has one of the values that `value` lists, separated by `|`."""
    match by:
        case "name":
            return _matches_pattern(value, interface.name)
        case "address":
            return _matches_pattern(value, str(interface.address))
        case "network":
            return any(interface.address in _parse_network(text) for text in value.split("|"))
        case "size":
            return str(interface.prefix) in value.split("|")
        case "type":
            return bool({"ip", f"ipv{interface.address.version}"} & set(value.lower().split("|")))
        case "flag" | "flags":
            return any(_has_flag(interface, flag) for flag in value.split("|"))
        case "rfc" | "RFC":
            return any(_is_in_rfc(interface, number) for number in value.split("|"))
    raise TemplateError(f'can\'t filter by "{by}"; expected one of name, address, network, size, type, flags and rfc')


def _is_in_rfc(interface: InterfaceAddress, number: str) -> bool:
    if number == "6890":
        return interface.is_private
    if number not in _RFC_NETWORKS:
        raise TemplateError(f"unknown RFC {number}; expected one of {', '.join([*_RFC_NETWORKS, '6890'])}")
    return any(interface.address in _parse_network(text) for text in _RFC_NETWORKS[number])


def _matches_pattern(pattern: str, text: str) -> bool:
    try:
        return re.search(pattern, text) is not None
    except re.error as error:
        raise TemplateError(f'"{pattern}" is not a regular expression: {error}') from None


def _parse_network(text: str) -> Network:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError as error:
        raise TemplateError(str(error)) from None


def _has_flag(interface: InterfaceAddress, flag: str) -> bool:
    flags = {
        "up": interface.up,
        "down": not interface.up,
        "loopback": interface.loopback,
        "forwardable": interface.is_forwardable,
        "global unicast": not (
            interface.address.is_loopback or interface.address.is_link_local or interface.address.is_multicast
        ),
        "link-local unicast": interface.address.is_link_local,
    }
    if flag not in flags:
        raise TemplateError(f'unknown flag "{flag}"; expected one of {", ".join(flags)}')
    return flags[flag]


def _sort_interfaces(interfaces: Interfaces, by: str) -> Interfaces:
    """Sort by a comma-separated list of properties. A `-` before a property reverses its order."""
    for criterion in reversed(by.split(",")):
        key = _SORT_KEYS.get(criterion.strip().lstrip("+-"))
        if key is None:
            raise TemplateError(f'can\'t sort by "{criterion}"; expected one of {", ".join(_SORT_KEYS)}')
        interfaces = sorted(interfaces, key=key, reverse=criterion.strip().startswith("-"))
    return interfaces


_SORT_KEYS: Final[Mapping[str, Callable[[InterfaceAddress], tuple[int | str, ...]]]] = {
    "default": lambda interface: (not interface.default,),
    "private": lambda interface: (not interface.is_private,),
    "name": lambda interface: (interface.name,),
    "type": lambda interface: (interface.address.version,),
    "size": _size_key,
    "address": lambda interface: (interface.address.version, int(interface.address)),
}
