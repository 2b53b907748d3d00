"""Tables of configuration keys, from the agent's schema."""

import json
from collections.abc import Iterator, Mapping

from discovery.config import schema
from discovery.config.schema import Effect, Key
from discovery.model.settings.value_types import ValueType

from .descriptions import Problems, match_topics, require_description, split_default
from .markup import Part, format_table, format_value_type

_PAGE = "configuration.md"
_OTHER_NAMES = {"aliases": schema.KEY_ALIASES, "deprecated": schema.DEPRECATED_KEYS, "removed": schema.REMOVED_KEYS}


def generate(problems: Problems) -> Iterator[Part]:
    """Yield one part for each effect that a key can have, and one for each kind of alternative name."""
    known = sorted(schema.known_keys().items())
    for effect in Effect:
        keys = {path: key for path, key in known if key.effect is effect and path not in schema.DEPRECATED_KEYS}
        if effect is Effect.APPLIED:
            yield Part(_PAGE, effect.value, _format_topics(keys, problems))
        else:
            rows = ((f"`{path}`", format_value_type(key.value_type)) for path, key in keys.items())
            yield Part(_PAGE, effect.value, [format_table(("Key", "Type"), rows)])
    for name, paths in _OTHER_NAMES.items():
        rows = ((f"`{other}`", f"`{path}`") for other, path in sorted(paths.items()))
        yield Part(_PAGE, name, [format_table(("Key", "See"), rows)])


def _format_topics(keys: Mapping[str, Key], problems: Problems) -> Iterator[str]:
    for title, descriptions in match_topics("configuration.yml", keys, problems).items():
        rows = []
        for path, description in descriptions.items():
            key = keys[path]
            meaning, default = split_default(require_description(description, f"The key {path}", problems))
            reload = "yes" if key.reloadable else "no"
            rows.append((f"`{path}`", format_value_type(key.value_type), default or _format_default(key), reload, meaning))
        yield f"## {title}"
        yield format_table(("Key", "Type", "Default", "Reload", "Description"), rows)


def _format_default(key: Key) -> str:
    """Return the default as it is written in a file."""
    value = key.default
    if key.value_type is ValueType.DURATION and isinstance(value, float):
        value = f"{value / 3600:g}h" if value and value % 3600 == 0 else f"{value:g}s"
    elif key.value_type is ValueType.ADDRESSES and isinstance(value, tuple):
        value = " ".join(value)
    return "none" if value in ("", (), {}) else f"`{json.dumps(value)}`"
