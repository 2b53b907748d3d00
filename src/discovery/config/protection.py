"""Refusal of settings that ask for protection which is not available. A warning would leave the agent open.

When such protection is added, its entries here are removed.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from .decode import Settings
from .error_collector import ErrorCollector
from .schema import Effect, known_keys


class _Missing(msgspec.Struct, frozen=True, kw_only=True):
    """Protection that is not available."""

    reason: str
    remedy: str


_AUTO_CONFIG: Final = _Missing(
    reason="servers do not configure clients", remedy="Remove it, and give each agent its own configuration and certificate."
)

_BY_KEY: Final[Mapping[str, _Missing]] = {
    "auto_config.": _AUTO_CONFIG,
}
"""Missing protection by key. A dot at the end stands for a whole section. `schema` lists the keys with the effect `REFUSED`."""


def refuse_missing_protection(settings: Settings, errors: ErrorCollector) -> None:
    """Add an error for each setting that asks for protection which is not available."""
    for key, setting in settings.items():
        known = known_keys()[key]
        if known.effect is not Effect.REFUSED or setting.value == known.default:
            continue
        missing = next(missing for name, missing in _BY_KEY.items() if key == name or key.startswith(name))
        errors.add(f"{key} = {_format_value(setting.value)} can't be granted: {missing.reason}. {missing.remedy}", key)


def _format_value(value: object) -> str:
    return msgspec.json.encode(value).decode()
