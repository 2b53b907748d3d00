"""Reader of etcd's YAML configuration file.

etcd converts the first document to JSON with go-yaml 2, and decodes that with Go's `encoding/json`. So keys match in any letter
case, and the last value of a key counts, even if it comes from `<<`. Source: etcd 3.5.30, as observed.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from discovery.config.sources.read import read_text
from discovery.config.sources.tree import ConfigError

from .table import EXPERIMENTAL_PREFIX, SETTINGS, Kind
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


class _Loader(yaml.CSafeLoader):
    """Loader that also knows the spellings of numbers and booleans that only go-yaml has."""

    bool_values = yaml.CSafeLoader.bool_values | {"y": True, "n": False}


_Loader.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile(r"[yYnN]$"), None)
_Loader.add_implicit_resolver("tag:yaml.org,2002:int", re.compile(r"[-+]?0[oO][0-7_]+$"), None)
_Loader.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(r"[-+]?\.?\d[\d_]*(\.\d*)?[eE][-+]?\d+$"), None)


def read_file(path: Path) -> list[EtcdValue]:
    """Return the values in the file. Raises `ConfigError`."""
    try:
        document = next(yaml.compose_all(read_text(path), _Loader), None)
        return list(_list_values(path, document, "")) if document and document.value else []
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise ConfigError(f"failed to parse {path}: {describe_error(error)}") from None


def describe_error(error: Exception) -> str:
    """Return an error in one line. PyYAML does not know the name of the file, and does not mention tabs."""
    text = " ".join(str(error).replace('in "<unicode string>",', "at").split())
    return text.replace("character that cannot start any token", "a tab or another character that cannot start a key or value")


def _list_values(path: Path, mapping: yaml.Node, prefix: str) -> Iterator[EtcdValue]:
    for key, node in {key.lower(): node for key, node in sorted(dict(_list_entries(mapping)).items())}.items():
        if key in _SECTIONS and _format_node(node):
            yield from _list_values(path, node, _SECTIONS[key])
        else:
            name = _FLAG_NAMES.get(name := prefix + key.removeprefix(prefix), name)
            setting = SETTINGS.get(name.removeprefix(EXPERIMENTAL_PREFIX))
            text = _format_node(node, is_text=setting is None or setting.kind is Kind.TEXT)
            yield EtcdValue(name, text, f"{path}:{node.start_mark.line + 1}:{node.start_mark.column + 1}")


def _list_entries(mapping: yaml.Node) -> Iterator[tuple[str, yaml.Node]]:
    if not isinstance(mapping, yaml.MappingNode):
        raise yaml.YAMLError('expected YAML with lines such as "name: etcd-1"')
    for key, node in mapping.value:
        if key.value != "<<":
            yield _format_node(key), node
            continue
        for merged in reversed(node.value) if isinstance(node, yaml.SequenceNode) else [node]:
            yield from _list_entries(merged)


def _format_node(node: yaml.Node, *, is_text: bool = True) -> str:
    """Return a value as the text that a flag would have. With `is_text`, a name such as `010` or `no` stays as it is written."""
    if isinstance(node, yaml.SequenceNode):
        return ",".join(map(_format_node, node.value))
    if isinstance(node, yaml.MappingNode):
        return ",".join(f"{_format_node(key)}={_format_node(value)}" for key, value in node.value)
    match _Loader("").construct_object(node) if not is_text or node.tag.endswith(":null") else node.value:
        case None:
            return ""
        case bool(value):
            return str(value).lower()
        case float(value) if value.is_integer():
            return str(int(value))
        case value:
            return str(value)
