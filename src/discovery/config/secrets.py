"""Detection and hiding of secrets in the configuration. An option is secret because of its type, such as `Secret`."""

import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final

from discovery.base.redaction import HIDDEN, hide_arguments, hide_credentials, strip_url, strip_urls
from discovery.model.settings.sections import Section
from discovery.model.settings.value_types import ValueType
from discovery.syntax.field_names import go_name

from .cloud_join import is_cloud_join, replace_credentials
from .decode import Settings
from .definitions import API_NAMES, SHAPES, FieldType, Nested, Repetition
from .options import Options
from .schema import known_keys

_SECRET_NAME: Final = re.compile(
    r"token|secret|passw|encrypt|credential|authorization|cookie|header|api_?key|access_?key|private_?key$|^jwt$", re.IGNORECASE
)
_COMMAND_NAME: Final = re.compile(r"(?:script_?)?args|handler", re.IGNORECASE)
_BLOCK: Final = re.compile(r"(?:([\w.\"-]+)\s*[=:]?\s*)?\{|\}")
_KEY: Final = re.compile(r"([\w.-]+)\"?\s*[=:]")
_WORD: Final = re.compile(r"\"?([^\s\"',;{}\[\]]{4,})")
_SHAPES: Final = {ValueType.SERVICES: "service", ValueType.CHECKS: "check"}

Hide = Callable[[str], str]


def hide_secrets(options: Options) -> dict[str, Any]:
    """Return all options by name with secrets hidden, for `agent/self`."""
    shown = _hide_in_section(options, "")
    # It only repeats the values of keys.
    del shown["derived"]
    return shown


def _hide_in_section(section: Section, prefix: str) -> dict[str, object]:
    shown: dict[str, object] = {}
    for name in section.__struct_fields__:
        value = getattr(section, name)
        key = known_keys().get(prefix + name)
        if isinstance(value, Section):
            value = _hide_in_section(value, f"{prefix}{name}.")
        elif key is not None:
            value = _replace(key.value_type, value, lambda _secret: HIDDEN)
        shown[name] = _hide_if_command(name, value)
    return shown


def _hide_if_command(name: str, value: Any) -> Any:
    """Return only the program if the key `name` has a command.

    Any argument may be a password. But most are ordinary words, so `find_secrets` does not report them for removal from logs.
    """
    if not (value and _COMMAND_NAME.fullmatch(name)):
        return value
    return hide_arguments([str(word) for word in value]) if isinstance(value, list | tuple) else hide_arguments([str(value)])[0]


def find_secrets(settings: Settings) -> frozenset[str]:
    """Return all configured secrets, including those of keys without effect."""
    found: set[str] = set()

    def note(secret: str) -> str:
        found.add(secret)
        return secret

    for path, setting in settings.items():
        _replace(known_keys()[path].value_type, setting.value, note)
    return frozenset(found - {""})


def _replace(field_type: FieldType, value: Any, hide: Hide) -> Any:
    """Return `value` with each secret in it replaced by the result of `hide`."""
    match field_type:
        case Nested(shape, Repetition.ONE):
            return _replace_in_definition(shape, value, hide)
        case Nested(shape, Repetition.MANY):
            return [_replace_in_definition(shape, item, hide) for item in value or ()]
        case Nested(shape, Repetition.BY_NAME):
            return {name: _replace_in_definition(shape, item, hide) for name, item in (value or {}).items()}
        case ValueType.SERVICES | ValueType.CHECKS:
            return [_replace_in_definition(_SHAPES[field_type], item, hide) for item in value]
        case ValueType.SECRET:
            return hide(value)
        case ValueType.URL:
            return strip_url(value)
        case ValueType.HEADERS:
            return {name: [hide(text) for text in texts] for name, texts in value.items()}
        case ValueType.HOSTS:
            return [replace_credentials(host, hide) if is_cloud_join(host) else host for host in value]
        case ValueType.OBJECT | ValueType.OBJECTS:
            return _replace_in_block(value, hide, secret=False)
        case _:
            return value


def _replace_in_definition(shape: str, document: Any, hide: Hide) -> Any:
    if not isinstance(document, Mapping):
        return document
    fields = _fields_by_api_name(shape)
    return {
        name: _hide_if_command(name, _replace(fields[name], value, hide) if name in fields else value)
        for name, value in document.items()
    }


@cache
def _fields_by_api_name(shape: str) -> Mapping[str, FieldType]:
    return {API_NAMES.get((shape, name)) or go_name(name): field for name, field in SHAPES[shape].items()}


def _replace_in_block(value: Any, hide: Hide, *, secret: bool) -> Any:
    """Replace the secrets in a block with unknown keys. The names of the keys determine which values are secret."""
    if isinstance(value, Mapping):
        return {
            name: _hide_if_command(name, _replace_in_block(item, hide, secret=secret or is_secret_name(name)))
            for name, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [_replace_in_block(item, hide, secret=secret) for item in value]
    if isinstance(value, str):
        return hide(value) if secret else hide_credentials(strip_urls(value))
    return value


def is_secret_name(name: str) -> bool:
    """Return whether a key with this name may contain a secret."""
    return _SECRET_NAME.search(name) is not None


def hide_in_syntax_error(message: str, text: str, offset: int) -> str:
    """Return the message of a syntax error at `offset` in `text`, without quoting text that may belong to a secret key."""
    blocks: list[str] = []
    for found in _BLOCK.finditer(text, 0, offset):
        if found[0] != "}":
            blocks.append(found[1] or "")
        elif blocks:
            blocks.pop()
    keys = _KEY.findall(text, text.rfind("\n", 0, offset) + 1, offset)
    word = _WORD.match(text, offset)
    if word is None or not any(map(is_secret_name, (*blocks, *keys))):
        return message
    return message.replace(word[1], HIDDEN)
