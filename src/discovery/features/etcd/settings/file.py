"""Reader of etcd's YAML configuration file."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from discovery.config.sources.read import read_text
from discovery.config.sources.tree import ConfigError, format_location

from .values import EtcdValue

_SECTIONS: Final = {"client-transport-security": "", "peer-transport-security": "peer-"}
"""Sections, and the prefix that their keys have at the top level."""
_FLAG_NAMES: Final = {
    "allowed-cn": "client-cert-allowed-cn",
    "allowed-hostname": "client-cert-allowed-hostname",
    "crl-file": "client-crl-file",
    "peer-allowed-cn": "peer-cert-allowed-cn",
    "peer-allowed-hostname": "peer-cert-allowed-hostname",
}
"""Keys whose flag has another name."""


def read_file(path: Path) -> list[EtcdValue]:
    """Return the values in the file. Raises `ConfigError`."""
    source = read_text(path)
    try:
        document = yaml.compose(source, yaml.SafeLoader)
        return [
            EtcdValue(_FLAG_NAMES.get(name, name), _format_node(node), format_location(str(path), source, node.start_mark.index))
            for name, node in (_list_entries(document, "") if document else ())
        ]
    except (yaml.YAMLError, RecursionError) as error:
        raise ConfigError(f"failed to parse {path}: {error}") from None


def _list_entries(mapping: yaml.Node, prefix: str) -> Iterator[tuple[str, yaml.Node]]:
    if not isinstance(mapping, yaml.MappingNode):
        raise yaml.YAMLError('expected YAML with lines such as "name: etcd-1"')
    for key, node in mapping.value:
        name = _format_node(key)
        if name == "<<":
            yield from _list_entries(node, prefix)
        elif name in _SECTIONS and _format_node(node):
            yield from _list_entries(node, _SECTIONS[name])
        else:
            yield prefix + name.removeprefix(prefix), node


def _format_node(node: yaml.Node) -> str:
    """Return a value as the text that a flag would have."""
    if isinstance(node, yaml.SequenceNode):
        return ",".join(map(_format_node, node.value))
    if isinstance(node, yaml.MappingNode):
        return ",".join(f"{_format_node(key)}={_format_node(value)}" for key, value in node.value)
    if node.tag.endswith(":bool"):
        return "true" if node.value.lower() in ("true", "yes", "on") else "false"
    return "" if node.tag.endswith(":null") else str(node.value)
