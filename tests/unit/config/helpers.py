"""Helpers that load configuration from text, with a fake list of network interfaces."""

import ipaddress
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from discovery.config.address_templates.interfaces import InterfaceAddress
from discovery.config.load import LoadedConfig, Sources, load
from discovery.config.options import Options
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES
from discovery.model.settings.sections import Section

BASE = 'data_dir = "/var/lib/discovery"\nbind_addr = "127.0.0.1"\nnode_name = "n"\n'
"""Minimal configuration that loads without warnings."""


def interface(name: str, cidr: str, *, up: bool = True, loopback: bool = False, default: bool = False) -> InterfaceAddress:
    parsed = ipaddress.ip_interface(cidr)
    return InterfaceAddress(
        name=name, address=parsed.ip, prefix=parsed.network.prefixlen, up=up, loopback=loopback, default=default
    )


LOOPBACK = [interface("lo", "127.0.0.1/8", loopback=True), interface("lo", "::1/128", loopback=True)]
MACHINE = [*LOOPBACK, interface("eth0", "10.0.0.7/24", default=True), interface("eth0", "2600::7/64", default=True)]


def load_fragments(
    *fragments: str,
    paths: Sequence[Path] = (),
    flags: Mapping[str, tuple[str, ...]] | None = None,
    dev: bool = False,
    format: str = "",
    interfaces: list[InterfaceAddress] = MACHINE,
) -> LoadedConfig:
    sources = Sources(dev=dev, paths=tuple(paths), format=format, fragments=fragments, flags=flags or {})
    return load(FEATURES, sources, lambda: interfaces)


def load_options(text: str = "", *, dev: bool = False, interfaces: list[InterfaceAddress] = MACHINE) -> Options:
    """Return the options of `text` together with `BASE`."""
    return load_fragments(BASE, text, dev=dev, interfaces=interfaces).options


def read_error(text: str, *, base: str = BASE, dev: bool = False, interfaces: list[InterfaceAddress] = MACHINE) -> str:
    """Return the error message for `text`. Its locations start with `flags-1.hcl`."""
    with pytest.raises(ConfigError) as caught:
        load_fragments(base, text, dev=dev, interfaces=interfaces)
    return str(caught.value)


def by_key(section: Section, prefix: str = "") -> dict[str, object]:
    """Return all options by the path of their key."""
    found: dict[str, object] = {}
    for name in section.__struct_fields__:
        value = getattr(section, name)
        found |= by_key(value, f"{prefix}{name}.") if isinstance(value, Section) else {prefix + name: value}
    return found
