"""Parser for flags with Go's syntax: one dash or two, `-flag=value` or `-flag value`, flags before arguments.

A command defines its flags as a list of `Flag` and calls `parse`. Invalid flags print an error to stderr and exit
with exit code 1. `-h`, `-help` and `--help` print the help page and end it with 0. Both raise `SystemExit`, as argparse does.

Source: the documentation of Go's package flag; Consul's help pages and errors, as observed.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from pathlib import PurePath
from typing import Final, NamedTuple, NoReturn
lazy import textwrap

from discovery.syntax.duration import Duration, InvalidDuration
from discovery.syntax.go_text import parse_bool
lazy from discovery.model.feature import Schema

from .empty_results import EmptyResults
from .errors import CommandError


class FlagType(StrEnum):
    """Type of a flag. Help pages use the member's text as the placeholder for the flag's value, as in `-limit=<int>`."""

    BOOL = ""
    """Boolean flag, written as `-x`, `-x=true` or `-x=false`. In `-x false`, the word `false` is a positional argument."""
    TEXT = "string"
    INT = "int"
    UINT = "uint"
    DURATION = "duration"
    LIST = "value"
    """Flag that may be repeated, as in `-tag=a -tag=b`. Its parsed value is the tuple of all the texts."""
    PAIRS = "key=value"
    """Flag that may be repeated, as in `-meta=a=1 -meta=b=2`. Its parsed value is a dict of all the pairs."""


HTTP_OPTIONS: Final = "HTTP API Options"
COMMAND_OPTIONS: Final = "Command Options"
ARGUMENTS: Final = "arguments"
"""Name that stands for a command's positional arguments in `Flag.needs` and `Flag.excludes`, which otherwise list flags."""

_ZERO_VALUES: Final[Mapping[FlagType, object]] = {
    FlagType.BOOL: False,
    FlagType.TEXT: "",
    FlagType.INT: 0,
    FlagType.UINT: 0,
    FlagType.DURATION: Duration(0),
    FlagType.LIST: (),
    FlagType.PAIRS: {},
}
_RANGES: Final = {FlagType.INT: range(-(2**63), 2**63), FlagType.UINT: range(2**64)}
HELP_FLAGS: Final = frozenset({"-h", "-help", "--help"})
_WIDTH: Final = 72
_DESCRIPTION_WIDTH: Final = 80
_INDENT: Final = " " * 5


class Flag(NamedTuple):
    name: str
    """Name without dashes."""
    type: FlagType = FlagType.TEXT
    help: str = ""
    """Description of the flag for help pages, in one or more sentences. Long lines are wrapped when they are printed."""
    default: object = None
    """Value if the flag is not set. None stands for the zero value of the flag's type, such as 0 or an empty text."""
    metavar: str = ""
    """Placeholder for the flag's value in help pages, such as `path` in `-file=<path>`. If empty, the type's text is used."""
    group: str = COMMAND_OPTIONS
    needs: tuple[str, ...] = ()
    """Names of the flags that this flag depends on. The command is rejected if this flag is set and none of them is.

    The name `ARGUMENTS` stands for the positional arguments.
    """
    excludes: tuple[str, ...] = ()
    """Names of the flags that conflict with this flag. The command is rejected if this flag and one of them are both set.

    The name `ARGUMENTS` stands for the positional arguments.
    """
    is_dispensable: bool = False
    """Whether this flag is ignored with a warning if `needs` or `excludes` would reject the command.

    Use this if Consul ignores the flag, and the command does no harm without it.
    """
    refuses_empty: bool = False
    """Whether the command is rejected if the flag is given with an empty value, as in `-id=`.

    Use this if the command would otherwise behave as if the flag were missing, and so act on the wrong object.
    """
    can_override: bool = False
    """Whether it is usual to repeat the flag with another value. The last value wins anyway, but then without a warning."""
    refuses_repeat: bool = False
    """Whether the command is rejected if the flag is repeated with another value, because ignoring the first would do harm."""
    same_as: str = ""
    """If this flag is an alias, the name of the real flag. The parsed value is stored under that name."""
    unavailable: str = ""
    """If this is a flag of Consul that this binary does not support, the reason. Using the flag is then an error."""

    @property
    def default_value(self) -> object:
        return _ZERO_VALUES[self.type] if self.default is None else self.default

    @property
    def value_name(self) -> str:
        return "" if self.type is FlagType.BOOL else self.metavar or self.type


def unavailable_flags(reason: str, *names: str, type: FlagType = FlagType.TEXT) -> tuple[Flag, ...]:
    """Return flags that Consul has but this binary rejects. `reason` says why, as a clause without a full stop."""
    return tuple(Flag(name, type, f"Not available: {reason}.", unavailable=reason) for name in names)


class CommandHelp(NamedTuple):
    """Text of a help page without the flags."""

    usage: str
    """Usage line without the binary's name, such as `kv get [options] [KEY_OR_PREFIX]`."""
    description: str = ""
    """Description of the command, without indentation. The help page indents it and wraps long lines."""
    examples: Sequence[str] = ()
    """Example command lines for the help page, without the binary's name."""


type LoadSchema = Callable[[], Schema]


def raise_missing_schema() -> Schema:
    """Raise `RuntimeError`, because no schema is available.

    This is the placeholder in `Arguments.load_schema`. An `Action` replaces it with the real function before the command runs.
    """
    raise RuntimeError("only the arguments of a running command have a schema")


class Arguments(NamedTuple):
    """Parsed arguments of a command. `values` contains all flags by name, including defaults."""

    values: Mapping[str, object]
    positional: tuple[str, ...]
    explicit: frozenset[str]
    """Names of the flags that were set."""
    raw_flags: tuple[tuple[str, str], ...]
    """Name and unparsed value of each flag, in the order of the command line. A boolean flag without a value has `true`."""
    warnings: tuple[str, ...] = ()
    """Texts about the parts of the command line that are ignored."""
    load_schema: LoadSchema = raise_missing_schema
    """Function that imports and returns the declarations of all features."""
    empty_results: EmptyResults | None = None
    """Recorder of the HTTP responses to this command. It tells the user if ACLs may be the reason for an empty result."""

    def flag(self, name: str) -> bool:
        value = self.values[name]
        assert isinstance(value, bool)
        return value

    def text(self, name: str) -> str:
        value = self.values[name]
        assert isinstance(value, str)
        return value

    def number(self, name: str) -> int:
        value = self.values[name]
        assert isinstance(value, int)
        return value

    def duration(self, name: str) -> Duration:
        value = self.values[name]
        assert isinstance(value, Duration)
        return value

    def texts(self, name: str) -> tuple[str, ...]:
        value = self.values[name]
        assert isinstance(value, tuple)
        return value

    def pairs(self, name: str) -> dict[str, str]:
        value = self.values[name]
        assert isinstance(value, dict)
        return value


class _FlagError(ValueError):
    """Error for an invalid flag. Its message begins with the same words as the message of Go's package `flag`."""


class _InvalidValue(_FlagError):
    """Invalid value for a known flag. The error is printed without the list of flags, which would not help."""

    def __init__(self, flag: Flag, text: str, expected: str) -> None:
        super().__init__(f'invalid value "{text}" for flag -{flag.name}: expected {expected}')


def parse(
    help_text: CommandHelp,
    flags: Sequence[Flag],
    arguments: Sequence[str],
    *,
    own_arguments: int | None = None,
    error_code: int = 1,
    checks_order: bool = True,
    mixes_flags: bool = False,
) -> Arguments:
    """Parse the flags and positional arguments of a command.

    Raise `SystemExit` with code 0 after printing the help page, and with `error_code` after printing an error about a flag. With
    `checks_order`, raise `CommandError` if one of the command's flags follows an argument, as in `kv get KEY -recurse`. With
    `mixes_flags`, such a flag counts.

    `own_arguments` is for commands that run a child process, such as `lock`. Only that many positional arguments belong to the
    command. After the next one, which names the child, words that look like flags are left to the child.
    """
    try:
        return _parse(flags, list(arguments), own_arguments, checks_order=checks_order, mixes_flags=mixes_flags)
    except _FlagError as error:
        if _has_help_flag(arguments):
            print(format_help(help_text, flags))
            raise SystemExit(0) from None
        if isinstance(error, _InvalidValue):
            print(error, file=sys.stderr)
            raise SystemExit(error_code) from None
        exit_with_usage(str(error), flags, error_code)


def read_flags(flags: Sequence[Flag], arguments: Sequence[str]) -> Arguments:
    """Parse a command line that was meant for another tool, without printing errors or help.

    Raises `ValueError` or `CommandError`.
    """
    return _parse(flags, list(arguments), None)


def check_flags(args: Arguments, flags: Sequence[Flag]) -> Arguments:
    """Return `args` without the dispensable flags that cannot apply. Raise `CommandError` for another misused flag.

    This checks `refuses_empty`, `unavailable`, `needs` and `excludes` of each `Flag`. For the last three, a flag that is given
    with its default value counts as not set.
    """
    given = {flag.name for flag in flags if args.values[flag.name] != flag.default_value}
    given |= {ARGUMENTS} if args.positional else set()
    for flag in flags:
        if flag.refuses_empty and flag.name in args.explicit and not args.values[flag.name]:
            raise CommandError(f"-{flag.name} is empty. Give it a value, or omit the flag.")
        if flag.name not in given:
            continue
        if flag.unavailable:
            raise CommandError(f"-{flag.name} is not available: {flag.unavailable}.")
        if flag.needs and given.isdisjoint(flag.needs):
            condition = f"without {' or '.join(map(_format_name, flag.needs))}"
            error = f"Cannot specify -{flag.name} {condition}!"
        elif other := next((name for name in flag.excludes if name in given), ""):
            condition = f"with {_format_name(other)}"
            error = f"Cannot specify both -{flag.name} and {_format_name(other)}!"
        else:
            continue
        if not flag.is_dispensable:
            raise CommandError(error)
        given.remove(flag.name)
        args = args._replace(
            values={**args.values, flag.name: flag.default_value},
            explicit=args.explicit - {flag.name},
            warnings=(*args.warnings, f"-{flag.name} has no effect {condition}."),
        )
    return args


def _format_name(name: str) -> str:
    return name if name == ARGUMENTS else f"-{name}"


def exit_with_usage(error: str, flags: Sequence[Flag], code: int = 1) -> NoReturn:
    """Print an error with the list of flags, and exit with `code`. Raises `SystemExit`."""
    print(f"{error}\n{format_flag_list(flags)}", file=sys.stderr)
    raise SystemExit(code)


def program_name() -> str:
    """Return the name for help pages: `consul` if the binary was called by this name."""
    return "consul" if PurePath(sys.argv[0]).stem == "consul" else "discovery"


def format_help(help_text: CommandHelp, flags: Sequence[Flag]) -> str:
    parts = [f"Usage: {program_name()} {help_text.usage}"]
    if help_text.description:
        parts.append("\n".join(_wrap(line, "  ", _DESCRIPTION_WIDTH) for line in help_text.description.strip("\n").split("\n")))
    if help_text.examples:
        parts.append(format_examples(help_text.examples))
    for group in sorted({flag.group for flag in flags}, key=lambda group: (group != COMMAND_OPTIONS, group)):
        parts.append(group)
        parts += [_format_flag(flag) for flag in sorted(flags, key=lambda flag: flag.name) if flag.group == group]
    return "\n\n".join(parts)


def format_examples(examples: Sequence[str]) -> str:
    return "  For example:\n\n" + "\n".join(f"      $ {program_name()} {example}" for example in examples)


def _wrap(text: str, indent: str, width: int) -> str:
    return textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


def _format_flag(flag: Flag) -> str:
    head = f"  -{flag.name}" + (f"=<{flag.value_name}>" if flag.value_name else "")
    text = flag.help if "default" in flag.help.lower() else flag.help + _format_default(flag)
    body = _wrap(text.strip(), _INDENT, _WIDTH)
    return f"{head}\n{body}" if body else head


def format_flag_list(flags: Sequence[Flag]) -> str:
    """Return the short list of flags that follows an error."""
    lines = ["Usage:"]
    for flag in sorted(flags, key=lambda flag: flag.name):
        lines.append(f"  -{flag.name}" + (f" {flag.value_name}" if flag.value_name else ""))
        lines.append(f"    \t{flag.help.replace('`', '')}{_format_default(flag)}")
    return "\n".join(lines)


def _format_default(flag: Flag) -> str:
    if flag.default_value == _ZERO_VALUES[flag.type]:
        return ""
    return f' (default "{flag.default_value}")' if flag.type is FlagType.TEXT else f" (default {flag.default_value})"


def _has_help_flag(arguments: Sequence[str]) -> bool:
    for argument in arguments:
        if argument == "--":
            return False
        if argument in HELP_FLAGS:
            return True
    return False


def _is_flag(argument: str) -> bool:
    return argument.startswith("-") and argument != "-"


def _parse(
    known: Sequence[Flag],
    arguments: list[str],
    own_arguments: int | None,
    *,
    checks_order: bool = True,
    mixes_flags: bool = False,
) -> Arguments:
    flags = {flag.name: flag for flag in known}
    positional: list[str] = []
    values = {name: flag.default_value for name, flag in flags.items()}
    explicit: set[str] = set()
    raw_flags: list[tuple[str, str]] = []
    warnings: list[str] = []
    while arguments and (mixes_flags or _is_flag(arguments[0])):
        argument = arguments.pop(0)
        if argument == "--":
            break
        if not _is_flag(argument):
            positional.append(argument)
            continue
        name, text = _split_flag(argument)
        flag = flags.get(name)
        if flag is None:
            raise _FlagError(f"flag provided but not defined: -{name}")
        if flag.same_as:
            name = flag.same_as
            flag = flags[flag.same_as]
        if text is None:
            text = _take_value(flag, arguments)
        previous = values[name] if name in explicit else None
        values[name] = _parse_value(flag, text, previous)
        if _is_overridden(previous, values[name]) and not flag.can_override:
            if flag.refuses_repeat:
                raise _FlagError(f"flag provided twice with different values: -{name}")
            warnings.append(f"-{name} is given twice with different values. The last one counts.")
        explicit.add(name)
        raw_flags.append((name, text))
    else:
        for argument in arguments[: None if own_arguments is None else own_arguments + 1]:
            name = argument.lstrip("-").partition("=")[0]
            if argument in HELP_FLAGS:
                raise _FlagError("help requested")
            if checks_order and argument.startswith("-") and name in flags:
                raise CommandError(f"Too many arguments: -{name} follows an argument. Put flags first, or -- after them.")
    return Arguments(values, (*positional, *arguments), frozenset(explicit), tuple(raw_flags), tuple(warnings))


def _is_overridden(previous: object, value: object) -> bool:
    if isinstance(previous, dict) and isinstance(value, dict):
        return not previous.items() <= value.items()
    return previous is not None and not isinstance(previous, tuple) and previous != value


def _split_flag(argument: str) -> tuple[str, str | None]:
    body = argument[2:] if argument.startswith("--") else argument[1:]
    if not body or body[0] in "-=":
        raise _FlagError(f"bad flag syntax: {argument}")
    name, equals, text = body.partition("=")
    return name, text if equals else None


def _take_value(flag: Flag, arguments: list[str]) -> str:
    if flag.type is FlagType.BOOL:
        return "true"
    if not arguments:
        raise _FlagError(f"flag needs an argument: -{flag.name}")
    return arguments.pop(0)


def _parse_value(flag: Flag, text: str, previous: object) -> object:
    """Parse the text of a flag. `previous` is the value of an earlier occurrence of the same flag."""
    match flag.type:
        case FlagType.BOOL:
            return _parse_bool(flag, text)
        case FlagType.INT | FlagType.UINT:
            return _parse_int(flag, text)
        case FlagType.DURATION:
            return _parse_duration(flag, text)
        case FlagType.LIST:
            return (*(previous if isinstance(previous, tuple) else ()), text)
        case FlagType.PAIRS:
            return {**(previous if isinstance(previous, dict) else {}), **_parse_pair(flag, text)}
        case _:
            return text


def _parse_bool(flag: Flag, text: str) -> bool:
    try:
        return parse_bool(text)
    except ValueError:
        raise _InvalidValue(flag, text, "true or false") from None


def _parse_int(flag: Flag, text: str) -> int:
    try:
        number = int(text, 0)
    except ValueError:
        raise _InvalidValue(flag, text, "a whole number") from None
    if number not in (allowed := _RANGES[flag.type]):
        raise _InvalidValue(flag, text, f"a whole number from {allowed[0]} to {allowed[-1]}")
    return number


def _parse_duration(flag: Flag, text: str) -> Duration:
    try:
        return Duration.parse(text, with_days=True)
    except InvalidDuration:
        raise _InvalidValue(flag, text, "a duration such as 30s, 15m, 12h or 90d") from None


def _parse_pair(flag: Flag, text: str) -> dict[str, str]:
    key, equals, value = text.partition("=")
    if not equals:
        raise _InvalidValue(flag, text, "key=value")
    return {key: value}
