"""The keys of optional features. All are declared in this package, so that a program without a feature still reads them."""

from collections.abc import Iterable, Iterator, Sequence
from importlib import import_module
from typing import Final

import msgspec

from discovery.model.feature import Feature

from .cloud_join import JOIN_KEYS, is_cloud_join
from .decode import Settings
from .error_collector import ErrorCollector
from .options import Options
from .schema import Effect, known_keys

_FEATURE_BY_KEY: Final = {
    "auto_encrypt.allow_tls": "mesh",
    "auto_encrypt.tls": "mesh",
    "backup.directory": "backups",
    "config_entries.bootstrap": "mesh",
    "connect.enabled": "mesh",
    "default_intention_policy": "mesh",
    "enable_debug": "diagnostics",
    "enable_external_checks": "external_checks",
    "etcd.enabled": "etcd",
    "ports.sql": "sql",
    "history.retention": "history",
    "ui": "ui",
    "ui_dir": "ui",
    "watches": "watches",
}
"""Keys that turn on a part of a feature."""
_PROTECTIONS: Final = ("auto_encrypt.allow_tls", "auto_encrypt.tls", "default_intention_policy")


def adjust_settings(features: Iterable[Feature], settings: Settings) -> Settings:
    """Return the settings with those that features derive from their own files."""
    for feature in features:
        if feature.adjusting_key in settings:
            settings = settings | import_module(f"{feature.package}.settings").adjust(settings)
    return settings


def validate_features(features: Iterable[Feature], options: Options, settings: Settings, errors: ErrorCollector) -> None:
    """Add the errors that the features find in their keys. A feature is imported only if one of those is set."""
    for feature in features:
        if any(key.startswith(feature.validated_keys) for key in settings):
            import_module(f"{feature.package}.validation").validate(options, errors)


def check_missing_features(
    features: Sequence[Feature], options: Options, settings: Settings, errors: ErrorCollector
) -> Iterator[str]:
    """Yield a warning for each key that needs a feature which is not among `features`. For a protection, add an error."""
    needs = {
        key: name
        for key, name in _FEATURE_BY_KEY.items()
        if key in settings and settings[key].value and settings[key].value != known_keys()[key].default
    }
    needs |= {key: "cloud_join" for key in JOIN_KEYS if any(map(is_cloud_join, getattr(options, key)))}
    for key, name in needs.items():
        if all(feature.name != name for feature in features):
            reason = f'this program was built without the feature "{name}"'
            if key in _PROTECTIONS:
                errors.add(f"{key} can't be granted: {reason}. Remove the key, or install the complete program", key)
            else:
                subject = f"a search at a cloud provider in {key}" if key in JOIN_KEYS else key
                yield f"{subject} has no effect: {reason}{errors.describe_location(key)}"


def refuse_missing_protection(settings: Settings, errors: ErrorCollector) -> None:
    """Add an error for each setting of `auto_config`, a missing protection. A warning would leave the agent open."""
    for key, setting in settings.items():
        known = known_keys()[key]
        if known.effect is Effect.REFUSED and setting.value != known.default:
            errors.add(
                f"{key} = {msgspec.json.encode(setting.value).decode()} can't be granted: servers do not configure clients. "
                "Remove it, and give each agent its own configuration and certificate.",
                key,
            )
