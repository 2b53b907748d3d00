"""`etcd`: starts a server from etcd's flags and `ETCD_*` variables.

Source: etcd's documentation (configuration options), and the behaviour of etcd 3.5 and 3.6.
"""

import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from discovery import __version__
from discovery.cli.action import Action
from discovery.cli.commands.agent import start_agent
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType, read_flags
from discovery.config.load import Sources
from discovery.config.merge import COMMAND_LINE
from discovery.config.sources.tree import ConfigError

from .api.version import SERVER_VERSION
from .settings.table import EXPERIMENTAL, EXPERIMENTAL_PREFIX, SETTINGS, EtcdSetting, Kind
from .settings.values import EtcdValue

_CONFIG_FILE = "config-file"
_VERSION = "version"
_PREFIX: Final = "ETCD_"
_OWN_PATH = "DISCOVERY_CONFIG"
_OWN_HCL = "DISCOVERY_HCL"
_FLAG_TYPES: Final = {
    Kind.BOOL: FlagType.BOOL,
    Kind.TEXT: FlagType.TEXT,
    Kind.LIST: FlagType.TEXT,
    Kind.NUMBER: FlagType.INT,
    Kind.DURATION: FlagType.DURATION,
    Kind.MILLISECONDS: FlagType.UINT,
    Kind.SECONDS: FlagType.UINT,
}
_GO_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


def _create_flag(name: str, setting: EtcdSetting) -> Flag:
    if setting.refusal:
        text = f"Not supported: {setting.refusal}."
    else:
        text = f"Sets {setting.key}." if setting.key else f"{setting.effect or 'Has no effect'}."
    unit = setting.kind.name.lower() if setting.kind in (Kind.MILLISECONDS, Kind.SECONDS) else ""
    return Flag(name, _FLAG_TYPES[setting.kind], text, metavar=unit, can_override=True)


_SETTING_FLAGS: Final = (
    *(_create_flag(name, setting) for name, setting in SETTINGS.items()),
    *(_create_flag(EXPERIMENTAL_PREFIX + name, SETTINGS[name]) for name in EXPERIMENTAL),
    Flag(
        _CONFIG_FILE,
        FlagType.TEXT,
        "YAML configuration file. If set, other flags and environment variables are ignored.",
        can_override=True,
    ),
)
FLAGS: Final = (*_SETTING_FLAGS, Flag(_VERSION, FlagType.BOOL, "Print the version and exit."))
_FLAGS_BY_VARIABLE: Final = {_PREFIX + flag.name.upper().replace("-", "_"): flag for flag in _SETTING_FLAGS}


def create_sources(arguments: Sequence[str], environment: Mapping[str, str]) -> Sources:
    """Return the sources of a server that replaces the etcd with these arguments, without the binary's name.

    Raises `ConfigError`.
    """
    try:
        parsed = read_flags(FLAGS, arguments)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if parsed.positional:
        raise ConfigError(f"'{parsed.positional[0]}' is not a valid flag")
    return _combine(parsed, environment)


def _combine(parsed: Arguments, environment: Mapping[str, str]) -> Sources:
    flags = _list_values(parsed, COMMAND_LINE)
    # The flag for the file overrides its variable, and with a file, etcd does not look for conflicts.
    file = parsed.text(_CONFIG_FILE) or environment.get(f"{_PREFIX}CONFIG_FILE", "")
    variables = _read_variables(environment, frozenset() if file else parsed.explicit, is_checked=not file)
    path = environment.get(_OWN_PATH)
    fragment = environment.get(_OWN_HCL)
    return Sources(
        etcd_file=file,
        etcd_flags=tuple(value for value in (*flags, *variables) if value.name not in (_CONFIG_FILE, _VERSION)),
        paths=(Path(path),) if path else (),
        fragments=(fragment,) if fragment else (),
    )


def _read_variables(environment: Mapping[str, str], flags: frozenset[str], *, is_checked: bool) -> Iterator[EtcdValue]:
    """Yield the values of the `ETCD_*` variables, also unknown ones. `flags` must not be among them. Raises `ConfigError`."""
    for variable, text in environment.items():
        flag = _FLAGS_BY_VARIABLE.get(variable)
        if flag and flag.name in flags:
            raise ConfigError(f"the variable {variable} conflicts with the flag --{flag.name}, remove one")
        if not (text and variable.startswith(_PREFIX)):
            continue
        if not (flag and is_checked):
            yield EtcdValue(flag.name if flag else variable, text, variable if flag else "unknown variable")
            continue
        try:
            yield from _list_values(read_flags([flag], [f"--{flag.name}={text}"]), variable)
        except ValueError as error:
            raise ConfigError(f"{error} ({variable})") from None


def _list_values(parsed: Arguments, location: str) -> Iterator[EtcdValue]:
    """Yield the last value of each flag. Booleans, numbers and durations have the form that they have in the file."""
    for name, text in dict(parsed.raw_flags).items():
        value = parsed.values[name]
        yield EtcdValue(name, str(value).lower() if isinstance(value, int) else text, location)


def _format_version() -> str:
    """Return the lines of `etcd --version`, which installers parse."""
    machine = platform.machine()
    return (
        f"etcd Version: {SERVER_VERSION}\nGit SHA: discovery-{__version__}\nGo Version: none\n"
        f"Go OS/Arch: {platform.system().lower()}/{_GO_ARCHITECTURES.get(machine, machine)}"
    )


def _run(parsed: Arguments) -> int:
    if parsed.flag(_VERSION):
        print(_format_version())
        return 0
    try:
        sources = _combine(parsed, os.environ)
    except ConfigError as error:
        raise CommandError(f"==> {error}") from None
    return start_agent(parsed.load_schema(), sources)


ETCD: Final = Action(
    "etcd [options]",
    "Runs a server using etcd's flags and environment variables",
    _run,
    FLAGS,
    "Each flag can also be set with an environment variable, such as ETCD_DATA_DIR. For settings that etcd does not have, "
    f"{_OWN_PATH} names a configuration file or directory, and {_OWN_HCL} contains HCL. Invoking the binary through a link "
    "named etcd also runs this command.",
    flag_error_code=2,
    examples=("--name=m1 --data-dir=/var/lib/etcd",),
)
