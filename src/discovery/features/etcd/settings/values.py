"""Values of etcd's settings, and the record of which of them have had an effect."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from discovery.config.decode import Decoded, Setting
from discovery.config.sources.tree import ConfigError
from discovery.syntax.go_text import parse_bool

from .table import EXPERIMENTAL_PREFIX


class EtcdValue(NamedTuple):
    name: str
    """Name of the flag, without dashes. For an unknown key or variable, its own name."""
    text: str
    location: str


def choose[T](text: str, choices: Mapping[str, T]) -> T:
    """Return the value for `text`. Raises `ValueError`."""
    if text not in choices:
        raise ValueError(f'expected one of {", ".join(choices)}, got "{text}"')
    return choices[text]


class Values:
    """Input and result of a translation. An empty value counts as not set."""

    def __init__(self, values: Iterable[EtcdValue], origin: str) -> None:
        """`origin` is the location of defaults. Raises `ConfigError` if a setting has two values."""
        self._origin = origin
        self._values: dict[str, EtcdValue] = {}
        for value in (value for value in values if value.text):
            first = self._values.setdefault(value.name.removeprefix(EXPERIMENTAL_PREFIX), value)
            if first.text != value.text:
                raise ConfigError(f"{value.name} has two different values, remove one ({first.location}, {value.location})")
        self._unread = dict(self._values)
        self._result = Decoded()

    def peek(self, name: str) -> str:
        """Return a value, which still counts as without effect."""
        return self._values[name].text if name in self._values else ""

    def read(self, name: str, default: str = "") -> str:
        self._unread.pop(name, None)
        return self.peek(name) or default

    def read_list(self, name: str, default: str = "") -> list[str]:
        return [part.strip() for part in self.read(name, default).split(",") if part.strip()]

    def read_bool(self, name: str) -> bool:
        """Return whether a setting is on. Raises `ConfigError`."""
        with self.reporting(name):
            return parse_bool(self.read(name, "false"))

    def set(self, key: str, value: object, source: str = "") -> None:
        """Set our `key`, because of etcd's setting `source`."""
        self._result.settings[key] = Setting(value, self._locate(source), alias=source)

    def warn(self, name: str, text: str) -> None:
        self._result.warnings.append(f"{name}: {text} ({self._locate(name)})")

    def ignore(self, reason: str, *names: str) -> None:
        """Warn about those of `names` that are on."""
        for name in names:
            if self.read(name, "false") != "false":
                self._result.warnings.append(f"{name} has no effect: {reason} ({self._locate(name)})")

    def refuse(self, name: str, problem: str) -> ConfigError:
        return ConfigError(f"{name} {problem} ({self._locate(name)})")

    @contextmanager
    def reporting(self, name: str) -> Iterator[None]:
        """Convert a `ValueError` into an error about this setting. Raises `ConfigError`."""
        try:
            yield
        except ValueError as error:
            raise ConfigError(f"{name}: {error} ({self._locate(name)})") from None

    def finish(self) -> Decoded:
        """Return our settings, with a warning about each value that nothing has read."""
        self._result.warnings.extend(f"{value.name} has no effect ({value.location})" for value in self._unread.values())
        return self._result

    def _locate(self, name: str) -> str:
        return self._values[name].location if name in self._values else self._origin
