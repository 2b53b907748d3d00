"""Loading of the configuration: reads, decodes, merges and validates all sources of a command line.

Source: Consul documentation (agent configuration: sources and their order).
"""

import hashlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.model.feature import Feature
from discovery.model.settings.sections import Section

from .address_templates.interfaces import InterfaceAddress, list_interfaces
from .addresses import AddressResolver
from .cloud_join import JOIN_KEYS, is_cloud_join, is_usable
from .decode import Settings
from .decoded_sources import decode_all
from .defaults import apply_defaults
from .error_collector import ErrorCollector
from .features import check_missing_features, find_functions, refuse_missing_protection, translate_etcd_settings
from .log_subsystems import check_log_subsystems
from .merge import create_dev_settings, decode_flags, merge, replace_deprecated_keys
from .options import Options
from .schema import known_keys
from .secrets import find_secrets
from .skipped_files import refuse_skipped_protection
from .sources.read import FORMATS, FileVersions, SourceText, read_config_versions, read_files, read_fragments
from .sources.tree import ConfigError, Position
from .tolerance import resolve_recursors, tolerate
from .validate import validate
from .warnings import find_deprecation_warnings, find_warnings

INHERITED_DEFAULTS: Final = "inherited-defaults.hcl"
"""File in `data_dir` in which a migration keeps the defaults of the replaced product. All other sources override it."""
INHERITED_KEYS: Final = {
    "connect.enabled": "ConnectEnabled",
    "enable_central_service_config": "EnableCentralServiceConfig",
    "ports.grpc_tls": "GRPCTLSPort",
}
"""The only keys that are read from the file of inherited defaults, with their names in Consul's `DebugConfig`.

Consul changed the defaults of these keys in 1.14, 1.9 and 1.14, respectively.
"""


class Sources(msgspec.Struct, frozen=True, kw_only=True):
    """Configuration sources of a command line. A reload reads them again."""

    dev: bool = False
    paths: tuple[Path, ...] = ()
    """Values of `-config-file` and `-config-dir`, in their order."""
    etcd_file: str = ""
    """Value of `-etcd-config`. All other files and flags override it."""
    etcd_flags: tuple[tuple[str, str, str], ...] | None = None
    """Name, value and location of each flag and environment variable of the command `etcd`.

    All of them are ignored if `etcd_file` is set.
    """
    format: str = ""
    """Value of `-config-format`: `hcl`, `json`, or empty to use the extension of each file."""
    fragments: tuple[str, ...] = ()
    """Values of `-hcl`."""
    flags: Mapping[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """Values of the other flags, by the path of their key. A repeated flag has several values."""
    assumed: Mapping[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """Fallback values, in the form of `flags`, that all other sources override.

    `validate -partial` uses them in place of the files that it was not given.
    """
    route_ip: str = ""
    """Value of the template function `GetRouteIP`, which the agent chooses once at its start.

    While it is empty, another address of the machine stands in, so that validation needs neither routes nor name lookups.
    """

    @property
    def replaces_etcd(self) -> bool:
        """Whether the agent starts from the settings of etcd."""
        return bool(self.etcd_file) or self.etcd_flags is not None


class LoadedConfig(msgspec.Struct, frozen=True):
    options: Options
    warnings: tuple[str, ...]
    """Warnings, one line each. Each option that is set but has no effect is named once."""
    locations: Mapping[str, str] = msgspec.field(default_factory=dict)
    """Where each key was set: `file:line:column`, or the flag."""
    secrets: frozenset[str] = frozenset()
    """Configured tokens, keys and passwords. They must not appear in responses, logs and messages."""
    file_versions: FileVersions = msgspec.field(default_factory=dict)
    """Versions (inode, size and change time) of the files that `auto_reload_config` watches.

    They are taken before the files are read, so that a change during the reading is noticed too.
    """
    items: Mapping[str, Sequence[Position]] = msgspec.field(default_factory=dict)
    """Where each block of a list was written, such as each service."""
    checksums: Mapping[str, str] = msgspec.field(default_factory=dict)
    """Checksum of each file that is not blank, by its absolute path. `doctor` compares them with those of the running agent."""
    route_ip_keys: frozenset[str] = frozenset()
    """Keys whose templates have called `GetRouteIP`."""
    empty_templates: tuple[str, ...] = ()
    """The items of `warnings` that are about address templates without a result."""

    def describe_location(self, *keys: str) -> str:
        """Return ` (location)` of the first of `keys` that was set, or an empty string if all have their defaults."""
        return next((f" ({self.locations[key]})" for key in keys if key in self.locations), "")


def load(
    features: Sequence[Feature], sources: Sources, interfaces: Callable[[], list[InterfaceAddress]] = list_interfaces
) -> LoadedConfig:
    """Load the configuration of a binary that has `features`.

    Raise a `ConfigError` with a complete message for the operator. `interfaces` is called for address templates.
    """
    if sources.format and sources.format not in FORMATS:
        raise ConfigError("config: -config-format must be either 'hcl' or 'json'")
    warnings: list[str] = []
    versions = read_config_versions(sources.paths, sources.format)
    texts = [*read_files(sources.paths, sources.format, warnings)]
    files = decode_all(texts)
    if sources.replaces_etcd:
        files.insert(0, translate_etcd_settings(features, sources.etcd_file, sources.etcd_flags or (), dev=sources.dev))
    fragments = decode_all(read_fragments(sources.fragments))
    lists, others = decode_flags(sources.flags)
    for decoded in (*files, *fragments):
        warnings += decoded.warnings
    layers = [
        *decode_flags(sources.assumed),
        lists,
        *(decoded.settings for decoded in files),
        others,
        *(decoded.settings for decoded in fragments),
    ]
    merged = merge([create_dev_settings() if sources.dev else _read_inherited_defaults(merge(layers), warnings), *layers])
    settings = replace_deprecated_keys(merged)
    for adjust in find_functions(features, settings, "adjust"):
        settings = settings | adjust(settings)
    secrets = find_secrets(settings)
    while True:
        errors = ErrorCollector(settings)
        resolver = AddressResolver(settings, errors, interfaces, sources.route_ip)
        options = apply_defaults(features, settings, errors, resolver, dev=sources.dev)
        errors.raise_if_any()
        validate(options, settings, errors)
        for validate_feature in find_functions(features, settings, "validate"):
            validate_feature(options, errors)
        tolerated = tolerate(settings, errors.by_key, options, warnings)
        if tolerated == settings:
            break
        settings = tolerated
    errors.raise_if_any()
    refuse_missing_protection(settings, errors)
    warnings += check_missing_features(features, options, settings, errors)
    errors.raise_if_any()

    def add_settings(further: Settings) -> Options:
        # Only the protections of the result matter, so its errors are dropped.
        combined = merge([settings, replace_deprecated_keys(further)])
        ignored = ErrorCollector(combined)
        addresses = AddressResolver(combined, ignored, interfaces, sources.route_ip)
        return apply_defaults(features, combined, ignored, addresses, dev=sources.dev)

    refuse_skipped_protection(sources.paths, sources.format, options, add_settings)
    warnings += [*resolver.warnings, *_find_shared_directory(options, sources)]
    warnings += [*find_deprecation_warnings(merged), *find_warnings(features, options, settings)]
    warnings += check_log_subsystems(options, [feature.name for feature in features])
    locations = {key: setting.location for key, setting in settings.items()}
    watched = versions if options.auto_reload_config else {}
    options = resolve_recursors(_select_cloud_joins(options), warnings)
    items = {key: setting.items for key, setting in settings.items() if setting.items}
    return LoadedConfig(
        options,
        tuple(dict.fromkeys(warnings)),
        locations,
        secrets,
        watched,
        items,
        _compute_checksums(texts),
        route_ip_keys=frozenset(resolver.route_ip_keys),
        empty_templates=tuple(dict.fromkeys(resolver.warnings)),
    )


def _compute_checksums(files: Sequence[SourceText]) -> dict[str, str]:
    # The HTTP API shows them, and files contain secrets. With only 16 bits, a checksum cannot confirm a guessed secret.
    texts = {os.path.abspath(file.name): file.text for file in files if file.text.strip()}
    return {path: hashlib.sha256(text.encode(errors="replace")).hexdigest()[:4] for path, text in texts.items()}


def _find_shared_directory(options: Options, sources: Sources) -> Iterator[str]:
    """Yield a warning if the next start would read the agent's own files as configuration."""
    if options.dev_mode or not (options.acl.enable_token_persistence or sources.format):
        return
    if os.path.realpath(options.data_dir) in map(os.path.realpath, sources.paths):
        yield (
            f"data_dir {options.data_dir} is also a configuration directory. The next start or reload will fail when it reads a "
            "file of the agent, such as acl-tokens.json, as configuration. Use separate directories"
        )


def _read_inherited_defaults(settings: Settings, warnings: list[str]) -> Settings:
    """Return the defaults that a migration has stored in `data_dir`, if there are any. Raises `ConfigError`."""
    if "data_dir" not in settings:
        return {}
    path = Path(str(settings["data_dir"].value)) / INHERITED_DEFAULTS
    # `Path.exists` would raise for a directory that the user may not open, which `validate` must be able to check.
    if "\0" in str(path) or not os.access(path, os.F_OK):
        return {}
    (decoded,) = decode_all(read_files((path,), "", warnings))
    warnings += decoded.warnings
    return {key: setting for key, setting in decoded.settings.items() if key in INHERITED_KEYS}


def _select_cloud_joins(options: Options) -> Options:
    """Remove unusable cloud auto-join entries from the lists of join addresses.

    Usable cloud entries in `start_join` are moved to `retry_join`, as Consul 1.15 and later do.
    """
    hosts = {key: tuple(host for host in getattr(options, key) if not is_cloud_join(host)) for key in JOIN_KEYS}
    for key in JOIN_KEYS:
        hosts[key.replace("start_", "retry_")] += tuple(filter(is_usable, getattr(options, key)))
    return msgspec.structs.replace(options, **hosts)


_DERIVED_FROM: Final[Mapping[str, tuple[str, ...]]] = {
    "addresses.dns": ("client_addr",),
    "addresses.grpc": ("client_addr",),
    "addresses.grpc_tls": ("client_addr",),
    "addresses.http": ("client_addr",),
    "addresses.https": ("client_addr",),
    "addresses.sql": ("client_addr",),
    "advertise_addr": ("bind_addr",),
    "advertise_addr_wan": ("advertise_addr", "bind_addr"),
    "autopilot.min_quorum": ("autopilot.redundancy_zone_tag", "bootstrap_expect"),
    "bootstrap_expect": ("bootstrap", "read_replica"),
    "leave_on_terminate": ("server",),
    "primary_datacenter": ("datacenter",),
    "serf_lan": ("bind_addr",),
    "serf_wan": ("bind_addr",),
    "skip_leave_on_interrupt": ("server",),
    "tagged_addresses": ("bind_addr", *(key for key in known_keys() if key.startswith("advertise_addr"))),
}
"""Map from each key with a computed default to the keys from which that default is computed.

For example, changing `client_addr` also changes `addresses.dns`. A reload then reports only `client_addr` as needing a restart.
"""


def find_keys_requiring_restart(old: Options, new: Options) -> list[str]:
    """Return the paths of changed keys that a reload does not apply."""
    changed = [key for key in find_changed_keys(old, new, "") if key in known_keys() and not known_keys()[key].reloadable]
    return sorted(key for key in changed if not any(source in changed for source in _DERIVED_FROM.get(key, ())))


def find_changed_keys(old: Section, new: Section, prefix: str) -> Iterator[str]:
    """Yield the paths of the keys that differ, each with `prefix` before it."""
    for name in old.__struct_fields__:
        before = getattr(old, name)
        after = getattr(new, name)
        if isinstance(before, Section):
            yield from find_changed_keys(before, after, f"{prefix}{name}.")
        elif before != after:
            yield prefix + name
