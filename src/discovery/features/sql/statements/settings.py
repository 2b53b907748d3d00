"""Settings of a session. One that would change results accepts only the values that describe what the engine does.

Source: PostgreSQL 15, "Client Connection Defaults" and "SET".
"""

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from ..engine.database import find_zone
from ..engine.zones import UTC_NAME
from ..errors import SqlError, State

ONLY_CATALOG: Final = "pg_catalog"
"""The only search path without the schema public."""
_UNIT_MS: Final = {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}
# A regular expression cannot be interrupted and stops all threads, so these must take linear time for any text.
_DURATION: Final = re.compile(r"\s*(\d{1,12}(?:\.\d*)?)\s*+(d|h|min|s|ms)?\s*")
_OPTION: Final = re.compile(r"(?<!\S)(?:-c\s*+|--)([^\s=]++)=((?:\\.|[^\s\\])*)\s*")
_ON: Final = "on|true|yes|1"
_OFF: Final = "off|false|no|0"
_UTC: Final = r"(etc/)?(utc|uct|gmt|zulu|universal|z)([+-]?0+(:00)?)?|[+-]?0+(:00)?"
_TIMEOUT_KEYS: Final = {
    "statement_timeout": "sql.statement_timeout",
    "idle_session_timeout": "sql.idle_timeout",
    "idle_in_transaction_session_timeout": "sql.idle_transaction_timeout",
}
"""Settings that a client can only lower, and the configuration keys of their limits."""
_CONNECTION_FIELDS: Final = ("user", "database", "options")


class _Setting(NamedTuple):
    name: str
    default: str
    convert: Callable[[str], str | None] | None = None
    """Returns the stored form of a value, or None if the value is not supported. Without it, the setting is read-only."""
    hint: str = ""
    is_reported: bool = False
    """Whether the protocol sends each new value to the client."""


def _choose(patterns: Mapping[str, str]) -> Callable[[str], str | None]:
    """Return a converter to the first key whose regular expression matches the value."""
    return lambda text: next((value for value, pattern in patterns.items() if re.fullmatch(pattern, text, re.IGNORECASE)), None)


def _fix(name: str, value: str, pattern: str, hint: str = "", *, is_reported: bool = False) -> _Setting:
    """Return a setting with one possible value. `pattern` matches its spellings."""
    return _Setting(name, value, _choose({value: pattern}), f'Only "{value}" is supported. {hint}'.strip(), is_reported)


def _parse_duration_ms(text: str) -> int | None:
    match = _DURATION.fullmatch(text)
    return round(float(match[1]) * _UNIT_MS[match[2] or "ms"]) if match else None


def _convert_duration(text: str) -> str | None:
    duration_ms = _parse_duration_ms(text)
    if not duration_ms:
        return None if duration_ms is None else "0"
    return next(f"{duration_ms // size}{unit}" for unit, size in _UNIT_MS.items() if not duration_ms % size)


def _convert_zone(text: str) -> str | None:
    return UTC_NAME if re.fullmatch(_UTC, text, re.IGNORECASE) else find_zone(text)


def _convert_search_path(text: str) -> str | None:
    # postgres_fdw sets the path pg_catalog, and names the schema of each table.
    return text if text == ONLY_CATALOG or "public" in (schema.strip(' "') for schema in text.split(",")) else None


_convert_boolean: Final = _choose({"on": _ON, "off": _OFF})
# The standard allows a stricter level than the requested one.
_convert_isolation: Final = _choose({"repeatable read": "repeatable read|read (un)?committed"})
_convert_level: Final = _choose(
    {level: level for level in ("debug5", "debug4", "debug3", "debug2", "debug1", "debug", "log", "notice", "warning", "error")}
)
_ISOLATION_HINT: Final = "Use REPEATABLE READ. No update is lost, but keys that a transaction has only read are not checked."
_DURATION_HINT: Final = 'Give a duration, such as "5s".'
_SETTINGS: Final = {
    setting.name.lower(): setting
    for setting in (
        _Setting("application_name", "", lambda text: re.sub(r"[^ -~]", "?", text[:63]), is_reported=True),
        _fix("bytea_output", "hex", "hex"),
        # With SQL_ASCII, which psql chooses in the C locale, PostgreSQL does not convert text either.
        _Setting(
            "client_encoding", "UTF8", _choose({"UTF8": "'?(utf-?8|unicode)'?", "SQL_ASCII": "sql_ascii"}), "Use UTF8.", True
        ),
        _Setting("client_min_messages", "notice", _convert_level),
        _fix("DateStyle", "ISO, MDY", r"iso(\s*,\s*(mdy|us))?|mdy|us", is_reported=True),
        _Setting("default_table_access_method", "heap"),
        _Setting("default_transaction_deferrable", "off", _convert_boolean),
        _Setting("default_transaction_isolation", "repeatable read", _convert_isolation, _ISOLATION_HINT),
        _Setting("default_transaction_read_only", "off", _convert_boolean, is_reported=True),
        _Setting("extra_float_digits", "1", _choose({digit: digit for digit in "123"}), "Numbers are never rounded: use 1 to 3."),
        _Setting("idle_in_transaction_session_timeout", "0", _convert_duration, _DURATION_HINT),
        _Setting("idle_session_timeout", "0", _convert_duration, _DURATION_HINT),
        _Setting("in_hot_standby", "off", is_reported=True),
        _Setting("integer_datetimes", "on", is_reported=True),
        _fix("IntervalStyle", "postgres", "postgres", is_reported=True),
        _Setting("is_superuser", "off", is_reported=True),
        _Setting("jit", "off", _convert_boolean),
        _Setting("lc_collate", "C"),
        _Setting("lock_timeout", "0", _convert_duration, _DURATION_HINT),
        _Setting("max_identifier_length", "63"),
        _Setting("search_path", '"$user", public', _convert_search_path, "The path must contain the schema public."),
        _Setting("server_encoding", "UTF8", is_reported=True),
        _Setting("server_version", "15.0", is_reported=True),
        _Setting("server_version_num", "150000"),
        _Setting("session_authorization", "discovery", is_reported=True),
        _fix("standard_conforming_strings", "on", _ON, is_reported=True),
        _Setting("statement_timeout", "0", _convert_duration, _DURATION_HINT),
        _Setting("TimeZone", UTC_NAME, _convert_zone, "Use a name such as Europe/Berlin.", is_reported=True),
        _Setting("transaction_deferrable", "off", _convert_boolean),
        _Setting("transaction_isolation", "repeatable read", _convert_isolation, _ISOLATION_HINT),
        _Setting("transaction_read_only", "off", _convert_boolean),
    )
}


def spell_name(name: str) -> str:
    """Return the name of a setting as PostgreSQL spells it. `name` is in lower case. Raises `SqlError` if it is unknown."""
    if name not in _SETTINGS:
        raise SqlError(State.UNDEFINED_OBJECT, f'unrecognized configuration parameter "{name}"', "SHOW ALL lists the parameters.")
    return _SETTINGS[name].name


def is_transaction_mode(name: str) -> bool:
    return name.startswith("transaction_")


class Settings:
    """Values by name in lower case. Changes are part of the current transaction."""

    def __init__(self, max_timeout_seconds: float, max_idle_seconds: tuple[float, float] = (0, 0)) -> None:
        """Use the defaults. The arguments limit the settings of `_TIMEOUT_KEYS`, in that order; 0 means no limit."""
        limits = zip(_TIMEOUT_KEYS, (max_timeout_seconds, *max_idle_seconds), strict=True)
        self._limits_ms = {name: round(seconds * 1000) for name, seconds in limits}
        self._defaults = {name: setting.default for name, setting in _SETTINGS.items()}
        self._defaults |= {name: self._convert(name, "0") for name in _TIMEOUT_KEYS}
        self._committed: dict[str, str] = {}
        self._pending: dict[str, str] = {}
        self._local: dict[str, str] = {}
        """Values that end with the transaction, even if it is committed."""
        self.rollback()

    def start(self, parameters: Mapping[str, str]) -> None:
        """Take the defaults from a startup message. Raises `SqlError`."""
        options = parameters.get("options", "").strip()
        if _OPTION.sub("", options):
            raise SqlError(State.SYNTAX_ERROR, "invalid command-line argument in options", "Write each as -c NAME=VALUE.")
        given = {name.replace("-", "_"): re.sub(r"\\(.)", r"\1", value) for name, value in _OPTION.findall(options)}
        given |= {name: value for name, value in parameters.items() if name not in _CONNECTION_FIELDS}
        for name, value in given.items():
            self._defaults[name.lower()] = self._convert(name.lower(), value)
        self.rollback()

    def get(self, name: str) -> str:
        return next(values[name] for values in (self._local, self._pending, self._committed, self._defaults) if name in values)

    def list_all(self) -> list[tuple[str, str]]:
        return [(setting.name, self.get(name)) for name, setting in _SETTINGS.items()]

    def list_reported(self) -> dict[str, str]:
        return {setting.name: self.get(name) for name, setting in _SETTINGS.items() if setting.is_reported}

    @property
    def lowered_timeout_seconds(self) -> float | None:
        """Value of `statement_timeout`, or None if it is the configured limit."""
        timeout_ms = _parse_duration_ms(self.get("statement_timeout"))
        return timeout_ms / 1000 if timeout_ms and timeout_ms != self._limits_ms["statement_timeout"] else None

    def get_seconds(self, name: str) -> float:
        return (_parse_duration_ms(self.get(name)) or 0) / 1000

    def set(self, name: str, value: str | None, *, is_local: bool) -> None:
        """Change a setting. None is its default. Raises `SqlError`."""
        spell_name(name)
        value = self._defaults[name] if value is None else self._convert(name, value)
        self._local.pop(name, None)
        (self._local if is_local or is_transaction_mode(name) else self._pending)[name] = value

    def reset_all(self) -> None:
        for name in _SETTINGS:
            if not is_transaction_mode(name):
                self.set(name, None, is_local=False)

    def save(self) -> Callable[[], None]:
        """Return a function that undoes the later changes of this transaction."""
        pending = dict(self._pending)
        local = dict(self._local)

        def restore() -> None:
            self._pending = dict(pending)
            self._local = dict(local)

        return restore

    def commit(self) -> None:
        self._committed |= self._pending
        self.rollback()

    def rollback(self) -> None:
        self._pending = {}
        self._local = {}
        self._local = {name: self.get(f"default_{name}") for name in _SETTINGS if is_transaction_mode(name)}

    def _convert(self, name: str, text: str) -> str:
        spelled = spell_name(name)
        setting = _SETTINGS[name]
        if setting.convert is None:
            raise SqlError(State.CANT_CHANGE_RUNTIME_PARAM, f'parameter "{spelled}" cannot be changed')
        value = setting.convert(text)
        if value is None and setting.convert in (_convert_boolean, _convert_duration, _convert_level):
            raise SqlError(State.INVALID_PARAMETER_VALUE, f'invalid value for parameter "{spelled}": "{text}"', setting.hint)
        if value is None:
            raise SqlError(State.FEATURE_NOT_SUPPORTED, f'{spelled} "{text}" is not supported', setting.hint)
        return self._limit_timeout(name, value) if self._limits_ms.get(name) else value

    def _limit_timeout(self, name: str, value: str) -> str:
        """Reject a higher limit. Tools send 0 to remove a limit of their own, so it stands for the configured one."""
        limit = _convert_duration(str(self._limits_ms[name])) or "0"
        if (_parse_duration_ms(value) or 0) > self._limits_ms[name]:
            hint = f"Raise {_TIMEOUT_KEYS[name]} in the configuration of the agent."
            raise SqlError(State.INVALID_PARAMETER_VALUE, f"{name} {value} is above the limit of {limit}", hint)
        return limit if value == "0" else value
