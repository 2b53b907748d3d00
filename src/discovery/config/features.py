"""The part of optional features in the configuration.

A feature names its keys in `Feature.keys`. If one of them is set, its module `validation.py` is imported, and these functions
of it are called in this order. All are optional.

| function                           | task                                                                                   |
|------------------------------------|----------------------------------------------------------------------------------------|
| `adjust(settings)`                 | returns settings from its own files, which replace the configured ones                 |
| `complete(options, errors)`        | returns the options with its computed defaults, and with what it adds to `derived`     |
| `validate(options, errors)`        | adds the errors in its keys                                                            |
| `find_warnings(options, settings)` | yields the warnings about a valid configuration                                        |
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib import import_module
from typing import Any, Literal

import msgspec

from discovery.model.feature import Feature

from .cloud_join import JOIN_KEYS, is_cloud_join
from .decode import Decoded, Settings
from .error_collector import ErrorCollector
from .options import Needs, Options
from .schema import Effect, known_keys
from .sources.tree import ConfigError


def find_functions(
    features: Iterable[Feature], settings: Settings, name: Literal["adjust", "complete", "validate", "find_warnings"]
) -> list[Callable[..., Any]]:
    """Return the function `name` from the `validation.py` of each feature that has it.

    Features for which the configuration sets no key are skipped.
    """
    configured = (feature for feature in features if any(key.startswith(feature.keys) for key in settings))
    modules = (import_module(f"{feature.package}.validation") for feature in configured)
    return [getattr(module, name) for module in modules if hasattr(module, name)]


def translate_etcd_settings(features: Iterable[Feature], file: str, flags: Sequence[object], *, dev: bool) -> Decoded:
    """Translate etcd's configuration file or flags, as given in `Sources`, to our settings. Raises `ConfigError`."""
    for feature in features:
        if feature.name == "etcd":
            decoded: Decoded = import_module(f"{feature.package}.settings.translation").translate(file, flags, dev=dev)
            return decoded
    raise ConfigError(f"{file} can't be read: {_describe_missing('etcd')}. Install the complete binary")


def _describe_missing(name: str) -> str:
    return f'this binary was built without the feature "{name}"'


def check_missing_features(
    features: Sequence[Feature], options: Options, settings: Settings, errors: ErrorCollector
) -> Iterator[str]:
    """Yield a warning for each configured key that needs a feature which is missing from this binary.

    If the key enables a security measure, add an error to `errors` instead.
    """
    needs = {
        key: known.needs
        for key, setting in sorted(settings.items())
        if (known := known_keys()[key]).needs and setting.value and setting.value != known.default
    }
    needs |= {key: Needs("cloud_join") for key in JOIN_KEYS if any(map(is_cloud_join, getattr(options, key)))}
    for key, (name, is_protection) in needs.items():
        if all(feature.name != name for feature in features):
            reason = _describe_missing(name)
            if is_protection:
                errors.add(f"{key} can't be granted: {reason}. Remove the key, or install the complete binary", key)
            else:
                subject = f"a search at a cloud provider in {key}" if key in JOIN_KEYS else key
                yield f"{subject} has no effect: {reason}{errors.describe_location(key)}"


def refuse_missing_protection(settings: Settings, errors: ErrorCollector) -> None:
    """Add an error for each setting of `auto_config`, which this binary does not implement.

    These settings ask for protection, so an agent that started with only a warning would be less secure than intended.
    """
    for key, setting in settings.items():
        known = known_keys()[key]
        if known.effect is Effect.REFUSED and setting.value != known.default:
            errors.add(
                f"{key} = {msgspec.json.encode(setting.value).decode()} can't be granted: servers do not configure clients. "
                "Remove it, and give each agent its own configuration and certificate.",
                key,
            )
