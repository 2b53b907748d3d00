"""Combination of the settings of several sources, and the settings of `-dev` and of flags.

Source: Consul documentation (agent configuration: the order of sources); Consul's observed behaviour for lists.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from discovery.model.settings.value_types import LISTS, MAPS
from discovery.syntax.duration import InvalidDuration

from .decode import Setting, Settings, parse_value
from .schema import DEPRECATED_KEYS, known_keys
from .sources.tree import ConfigError

COMMAND_LINE: Final = "command line"
_IMPLIED: Final = {
    "acl_datacenter": ("acl.enabled", "ACLs"),
    "acl_replication_token": ("acl.enable_token_replication", "token replication"),
}
"""Deprecated keys that also enable another key, unless that other key is set explicitly. Consul does the same."""
_DEV: Final = "-dev"
_DEV_GOSSIP_SETTINGS: Final = {"gossip_interval": 0.1, "probe_interval": 0.1, "probe_timeout": 0.1, "suspicion_mult": 3}
_DEV_SETTINGS: Final[Mapping[str, object]] = {
    "bind_addr": "127.0.0.1",
    "disable_keyring_file": True,
    "history.kv_prefixes": ("",),
    "history.max_bytes": 64 << 20,
    "history.retention": 24 * 3600.0,
    "log_level": "DEBUG",
    "performance.raft_multiplier": 1,
    "ports.grpc": 8502,
    "server": True,
    "ui": True,
    **{f"{pool}.{name}": value for pool in ("gossip_lan", "gossip_wan") for name, value in _DEV_GOSSIP_SETTINGS.items()},
}


def create_dev_settings() -> Settings:
    """Return the settings of `-dev`, which all other sources can override."""
    return {key: Setting(value, _DEV) for key, value in _DEV_SETTINGS.items()}


def merge(sources: Iterable[Settings]) -> Settings:
    """Merge settings. Later scalars replace earlier ones, lists are concatenated, and maps are merged by key."""
    result: Settings = {}
    for settings in sources:
        for key, setting in settings.items():
            before = result.get(key)
            result[key] = (
                setting
                if before is None or before.location == _DEV
                else Setting(
                    _combine(key, before.value, setting.value), setting.location, setting.alias, before.items + setting.items
                )
            )
    return result


def replace_deprecated_keys(settings: Settings) -> Settings:
    """Replace deprecated keys by their successors. If a successor is set itself, its own value is used."""
    replacements = {DEPRECATED_KEYS[key]: setting for key, setting in settings.items() if key in DEPRECATED_KEYS}
    for key, (implied, subject) in _IMPLIED.items():
        if key in settings:
            replacements.setdefault(implied, Setting(True, f"{settings[key].location}; {key} enables {subject}"))
    return replacements | {key: setting for key, setting in settings.items() if key not in DEPRECATED_KEYS}


def _combine(key: str, before: object, after: object) -> object:
    value_type = known_keys()[key].value_type
    if value_type in LISTS and isinstance(before, list) and isinstance(after, list):
        return before + after
    if value_type in MAPS and isinstance(before, dict) and isinstance(after, dict):
        return {**before, **after}
    return after


def decode_flags(flags: Mapping[str, tuple[str, ...]]) -> tuple[Settings, Settings]:
    """Convert flags to settings, and return those of list keys and those of all other keys. Raises `ConfigError`.

    They are separate because files are merged between the two. List items from flags come before those from files, but other
    flags override files.
    """
    lists: Settings = {}
    others: Settings = {}
    for key, texts in flags.items():
        value_type = known_keys()[key].value_type
        if value_type in LISTS:
            lists[key] = Setting(list(texts), COMMAND_LINE)
        elif value_type in MAPS:
            pairs = (text.partition(":") for text in texts)
            others[key] = Setting({name: value for name, _, value in pairs}, COMMAND_LINE)
        else:
            others[key] = Setting(_parse_scalar(key, texts[-1]), COMMAND_LINE)
    return lists, others


def _parse_scalar(key: str, text: str) -> object:
    value_type = known_keys()[key].value_type
    try:
        return parse_value(value_type, text)
    except InvalidDuration as error:
        raise ConfigError(f'{key}: invalid duration: "{text}": {error} ({COMMAND_LINE})') from None
    except ValueError:
        raise ConfigError(f'{key}: invalid value "{text}" ({COMMAND_LINE}; expected {value_type})') from None
