"""MkDocs hook that generates the tables of `docs/configuration.md` from the schema and `docs/configuration-keys.yml`."""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import yaml
from mkdocs.exceptions import PluginError

from discovery.config import schema
from discovery.config.schema import Effect, Key
from discovery.model.value_types import ValueType

_DESCRIPTIONS = Path(__file__).parents[3] / "docs/configuration-keys.yml"
_PLACEHOLDER = re.compile(r"<!-- configuration keys: (\w+) -->")
_OTHER_NAMES = {"aliases": schema.KEY_ALIASES, "deprecated": schema.DEPRECATED_KEYS, "removed": schema.REMOVED_KEYS}
_TYPE_NAMES = {
    ValueType.BOOL: "boolean",
    ValueType.INT: "integer",
    ValueType.FLOAT: "number",
    ValueType.TEXT: "string",
    ValueType.TEXTS: "list of strings",
    ValueType.HOSTS: "list of hosts",
    ValueType.MAP: "block of strings",
    ValueType.DURATIONS: "block of durations",
    ValueType.OBJECT: "block",
    ValueType.OBJECTS: "list of blocks",
    ValueType.SERVICES: "list of blocks",
    ValueType.CHECKS: "list of blocks",
}
"""Names of the types whose own name is not clear to operators."""


def on_page_markdown(markdown: str, **_context: object) -> str:
    return _PLACEHOLDER.sub(lambda placeholder: "\n".join(_format_part(placeholder[1])), markdown)


def _format_part(name: str) -> Iterator[str]:
    """Yield the lines for a placeholder, which names an effect or a kind of other names."""
    if name in _OTHER_NAMES:
        yield "| key | see |\n|---|---|"
        yield from (f"| `{other}` | `{path}` |" for other, path in sorted(_OTHER_NAMES[name].items()))
        return
    known = sorted(schema.known_keys().items())
    keys = {path: key for path, key in known if key.effect is Effect(name) and path not in schema.DEPRECATED_KEYS}
    if Effect(name) is Effect.APPLIED:
        yield from _format_topics(keys)
    else:
        yield "| key | type |\n|---|---|"
        yield from (f"| `{path}` | {_format_type(key)} |" for path, key in keys.items())


def _format_topics(keys: Mapping[str, Key]) -> Iterator[str]:
    topics: dict[str, dict[str, str]] = yaml.safe_load(_DESCRIPTIONS.read_text())
    described = {path for descriptions in topics.values() for path in descriptions}
    if described != keys.keys():
        missing, unknown = sorted(keys.keys() - described), sorted(described - keys.keys())
        raise PluginError(f"{_DESCRIPTIONS} must describe exactly the keys with an effect. Add {missing}, remove {unknown}.")
    for topic, descriptions in topics.items():
        yield f"\n## {topic}\n\n| key | type | default | reload | meaning |\n|---|---|---|---|---|"
        for path, description in descriptions.items():
            key = keys[path]
            meaning, _, computed_default = description.partition(" Defaults to ")
            default = computed_default.removesuffix(".") or _format_default(key)
            yield f"| `{path}` | {_format_type(key)} | {default} | {'yes' if key.reloadable else 'no'} | {meaning} |"


def _format_type(key: Key) -> str:
    return _TYPE_NAMES.get(key.value_type, key.value_type.name.lower())


def _format_default(key: Key) -> str:
    """Return the default as it is written in a file."""
    value = key.default
    if key.value_type is ValueType.DURATION and isinstance(value, float):
        value = f"{value / 3600:g}h" if value and value % 3600 == 0 else f"{value:g}s"
    elif key.value_type is ValueType.ADDRESSES and isinstance(value, tuple):
        value = " ".join(value)
    return "none" if value in ("", (), {}) else f"`{json.dumps(value)}`"
