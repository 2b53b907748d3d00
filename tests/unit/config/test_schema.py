"""Tests of the tables of keys: they match each other, the options, and their use in the agent."""

import re
from functools import cache

import pytest

from discovery.config import schema
from discovery.config.options import Options
from discovery.config.schema import Effect
from discovery.model.settings.value_types import ValueType
from tests.framework.paths import SOURCE

from .helpers import BASE, by_key, load_fragments, read_error

COMPUTED_KEYS = {
    "advertise_addr_ipv4", "advertise_addr_ipv6", "advertise_addr_wan_ipv4", "advertise_addr_wan_ipv6", "bootstrap",
    "client_addr", "connect.ca_provider", "verify_incoming_https",
    "verify_incoming_rpc",
}  # fmt: skip
"""Keys that are used only while the configuration is loaded, to compute other options."""


@cache
def read_sources(*patterns: str) -> str:
    return "\n".join(file.read_text() for pattern in patterns for file in SOURCE.glob(pattern))


def test_every_option_has_a_key_with_its_type() -> None:
    keys = schema.known_keys()
    options = by_key(Options())
    assert options.keys() - {"dev_mode", "derived"} <= keys.keys()
    for path, default in options.items():
        if path not in ("dev_mode", "derived"):
            assert keys[path].default == default
    assert keys["ports.http"].value_type is ValueType.INT
    assert keys["dns_config.max_stale"].value_type is ValueType.DURATION
    assert keys["dns_config.service_ttl"].value_type is ValueType.DURATIONS
    assert keys["recursors"].value_type is ValueType.HOSTS
    assert keys["services"].value_type is ValueType.SERVICES


def test_no_key_is_in_two_tables() -> None:
    fields = list(by_key(Options()))
    tables = (schema._NO_EFFECT_YET, schema._REFUSED, schema._ENTERPRISE, schema._FIXED)
    listed = [path for table in tables for paths in table.values() for path in paths.split()]
    everywhere = [*fields, *listed, *schema.KEY_ALIASES, *schema.DEPRECATED_KEYS]
    assert sorted(everywhere) == sorted(set(everywhere))


def test_tables_contain_only_existing_keys() -> None:
    keys = schema.known_keys()
    for path in (
        *schema.KEY_ALIASES.values(),
        *schema.DEPRECATED_KEYS.values(),
        *schema.REMOVED_KEYS.values(),
        *schema._OPTIONS_WITHOUT_EFFECT_YET,
    ):
        assert path in keys or path in schema.keys_by_section()
    assert not schema.REMOVED_KEYS.keys() & (keys.keys() | schema.KEY_ALIASES.keys())
    for path in schema._RELOADABLE:
        assert path in keys or any(key.startswith(path) for key in keys)


def test_key_name_may_contain_a_dot() -> None:
    assert "disable_compat_1.9" in schema.keys_by_section()["telemetry"]
    assert "telemetry.disable_compat_1" not in schema.keys_by_section()


@pytest.mark.parametrize("path", [key.path for key in schema.known_keys().values() if key.effect is Effect.APPLIED])
def test_agent_reads_every_option_with_an_effect(path: str) -> None:
    """Search for the name of the option, or of the section that contains it."""
    if path in COMPUTED_KEYS | schema.DEPRECATED_KEYS.keys():
        return
    source = read_sources("daemon/**/*.py", "client/*.py", "features/*/*.py", "features/*/agent/*.py", "dns/*.py")
    section, _, name = path.rpartition(".")
    whole = section and re.search(rf"\.{section.rpartition('.')[2]}\b(?!\.\w)", source)
    assert re.search(rf"\.{name}\b", source) or whole


@pytest.mark.parametrize("path", sorted(schema._OPTIONS_WITHOUT_EFFECT_YET))
def test_agent_reads_no_option_without_effect(path: str) -> None:
    source = read_sources("daemon/**/*.py", "client/*.py", "features/*/*.py", "features/*/agent/*.py")
    assert not re.search(rf"\boptions\.{re.escape(path)}\b", source), f"{path} has an effect: take it out of the table"


_SAMPLES = {
    ValueType.BOOL: "true",
    ValueType.INT: "7",
    ValueType.FLOAT: "7.5",
    ValueType.TEXT: '"x"',
    ValueType.SECRET: '"x"',
    ValueType.DURATION: '"7s"',
    ValueType.ADDRESS: '"127.0.0.7"',
    ValueType.ADDRESSES: '"127.0.0.7"',
    ValueType.HOSTS: '["127.0.0.7"]',
    ValueType.TEXTS: '["x"]',
    ValueType.MAP: '{ x = "y" }',
    ValueType.DURATIONS: '{ x = "7s" }',
    ValueType.OBJECT: "{ x = 1 }",
    ValueType.OBJECTS: "[{ x = 1 }]",
}


def _format_setting(path: str, value: str) -> str:
    section, _, name = path.partition(".") if path.endswith(".9") else path.rpartition(".")
    text = f"{name} = {value}"
    for outer in reversed(section.split(".") if section else []):
        text = f"{outer} {{ {text} }}"
    return text


@pytest.mark.parametrize(
    "key",
    [
        key
        for key in schema.known_keys().values()
        if key.effect in (Effect.NONE, Effect.ENTERPRISE) and key.path != "acl_datacenter"
    ],
    ids=lambda key: key.path,
)
def test_option_without_effect_causes_one_warning(key: schema.Key) -> None:
    value = "false" if key.default is True else _SAMPLES[key.value_type]
    key_path = schema.DEPRECATED_KEYS.get(key.path, key.path)
    warnings = load_fragments(BASE, _format_setting(key.path, value)).warnings
    assert [warning for warning in warnings if "no effect" in warning and re.search(rf'^"?{re.escape(key_path)}"? ', warning)]
    assert len([warning for warning in warnings if "no effect" in warning]) == 1


@pytest.mark.parametrize(
    "key", [key for key in schema.known_keys().values() if key.effect is Effect.REFUSED], ids=lambda key: key.path
)
def test_every_missing_protection_stops_the_start(key: schema.Key) -> None:
    key_path = schema.DEPRECATED_KEYS.get(key.path, key.path)
    message = read_error(_format_setting(key.path, _SAMPLES[key.value_type]))
    assert message.startswith(f"{key_path} = ")
    assert re.search(r"can't be granted: .+\. .+\. \(flags-1\.hcl:1:\d+\)$", message)


@pytest.mark.parametrize(
    "key",
    [key for key in schema.known_keys().values() if key.effect is Effect.FIXED and key.path != "segment"],
    ids=lambda key: key.path,
)
def test_fixed_option_causes_no_warning(key: schema.Key) -> None:
    warnings = load_fragments(BASE, _format_setting(key.path, _SAMPLES[key.value_type])).warnings
    assert [warning for warning in warnings if "deprecated" not in warning] == []
