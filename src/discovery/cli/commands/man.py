"""`man`: the manual page with all commands and flags.

Source: groff_man(7) and groff_char(7).
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from discovery import __version__
from discovery.cli.action import Action, Group
from discovery.cli.flags import HTTP_OPTIONS, Arguments, Flag
from discovery.cli.main import Command, iterate_commands

_ESCAPES: Final = {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "`": r"\(ga", "~": r"\(ti", "^": r"\(ha", "\n": " "}
_HEAD: Final = rf""".TH DISCOVERY 1 "" "discovery {__version__}" "User Commands"
.nh
.ad l
.SH NAME
discovery \- service discovery, health checks and a KV store
.SH SYNOPSIS
.B discovery
.I command
[options] [arguments]
.SH DESCRIPTION
.B discovery agent
runs an agent. Most other commands call the HTTP API of an agent.
Options come before arguments, and begin with one or two dashes.
.SH COMMANDS"""
_TAIL: Final = """.SH FILES
.TP
.I /etc/discovery
Configuration of the agent that systemd starts.
.TP
.I /var/lib/discovery
Data directory of this agent."""


def _escape(text: str) -> str:
    """Return one line of roff that shows `text` literally, even if it begins with a dot."""
    return r"\&" + "".join(_ESCAPES.get(letter, letter) if letter.isascii() else rf"\[u{ord(letter):04X}]" for letter in text)


def _format_flags(flags: Iterable[Flag]) -> Iterator[str]:
    for flag in sorted(flags, key=lambda flag: flag.name):
        value = rf"=\fI{_escape(flag.value_name)}\fR" if flag.value_name else ""
        yield from (".TP", rf"\fB\-{_escape(flag.name)}\fR{value}", _escape(flag.help))


def _format_examples(examples: Iterable[str]) -> Iterator[str]:
    for example in examples:
        yield from (".IP", _escape(f"$ discovery {example}"))


def _format_command(command: Command, shared_flags: list[Flag]) -> Iterator[str]:
    definition = command.definition
    yield f".SS discovery {_escape(' '.join(command.words))}"
    if isinstance(definition, Group):
        yield _escape(f"{definition.synopsis}.")
        yield from _format_examples(definition.examples)
        return
    yield _escape(f"Usage: discovery {definition.usage}")
    yield from (".PP", _escape(f"{definition.synopsis}. {definition.description}".strip()))
    yield from _format_examples(definition.example_lines)
    yield from _format_flags(flag for flag in definition.flags if flag not in shared_flags)
    if names := sorted(f"-{flag.name}" for flag in definition.flags if flag in shared_flags):
        yield from (".PP", _escape(f"See {HTTP_OPTIONS.upper()} for {', '.join(names)}."))


def _find_shared_flags(commands: list[Command]) -> list[Flag]:
    """Return the flags for the HTTP API that several commands have. The page describes them only once."""
    flags = (flag for _, definition in commands if isinstance(definition, Action) for flag in definition.flags)
    return [flag for flag, count in Counter(flag for flag in flags if flag.group == HTTP_OPTIONS).items() if count > 1]


def _print_page(args: Arguments) -> None:
    commands = [command for command in iterate_commands(args.load_schema) if command.words]
    shared_flags = _find_shared_flags(commands)
    lines = [line for command in commands for line in _format_command(command, shared_flags)]
    print(_HEAD, *lines, f".SH {HTTP_OPTIONS.upper()}", *_format_flags(shared_flags), _TAIL, sep="\n")


MAN: Final = Action(
    "man",
    "Prints the man page in roff format",
    _print_page,
    description="Read it with `discovery man | man -l -`.",
    examples=("| man -l -",),
)
