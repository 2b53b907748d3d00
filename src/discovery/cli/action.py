"""Commands: actions with their flags, and groups of commands.

Modules that all commands import use named tuples, because dataclasses would add a quarter to their start.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import NamedTuple, TypeAlias, cast

from .errors import CommandError, UsageError
from .flags import (
    HELP_FLAGS,
    Arguments,
    CommandHelp,
    Flag,
    LoadSchema,
    find_ineffective_flag,
    format_help,
    lack_schema,
    parse,
    program_name,
)
from .output import validate_format

Handler: TypeAlias = "Action | Group"
"""Command that is called with the arguments after its name, and returns the exit code."""


class Action(NamedTuple):
    """Command that does something. `run` returns the exit code (None means 0) or raises `CommandError`."""

    usage: str
    """Usage line without the program's name, such as `kv get [options] [KEY_OR_PREFIX]`."""
    synopsis: str
    """One line that describes the command in the list of its group."""
    run: Callable[[Arguments], int | None]
    flags: tuple[Flag, ...] = ()
    description: str = ""
    """Text of the help page after the synopsis."""
    own_arguments: int | None = None
    """Number of arguments before those that are passed on to a program or command. None: nothing is passed on."""

    @property
    def takes_arguments(self) -> bool:
        """Whether the usage line names an argument after `[options]`. The command then checks their number."""
        words = self.usage.replace("[options of the agent]", "").partition("[options]")[2].split()
        return any(not word.startswith("-") for word in words)

    def __call__(self, arguments: Sequence[str], load_schema: LoadSchema = lack_schema) -> int:
        help_text = CommandHelp(self.usage, f"{self.synopsis}. {self.description}".strip().replace("\n", " "))
        try:
            args = parse(help_text, self.flags, arguments, own_arguments=self.own_arguments)
            if args.positional and not self.takes_arguments:
                raise CommandError(self._describe_surplus(args.positional))
            if reason := find_ineffective_flag(args, self.flags):
                raise CommandError(reason)
            validate_format(args, self.flags)
            return self.run(args._replace(load_schema=load_schema)) or 0
        except UsageError as error:
            print(f"{error}\n\n{format_help(help_text, self.flags)}", file=sys.stderr)
            return error.code
        except CommandError as error:
            print(error, file=sys.stderr)
            return error.code

    def _describe_surplus(self, arguments: Sequence[str]) -> str:
        # Consul words this error differently for the agent.
        if self.usage.startswith("agent "):
            return f"==> Unexpected extra arguments: [{' '.join(arguments)}]"
        return f"Too many arguments (expected 0, got {len(arguments)})"


class LazyCommand(NamedTuple):
    """Command whose module is imported only when it is called."""

    location: str
    """`module:name` of a handler in the package `commands`."""
    synopsis: str

    def load(self) -> Handler:
        module, _, name = self.location.partition(":")
        return cast(Handler, getattr(import_module(module if "." in module else f"{__package__}.commands.{module}"), name))


class Group(NamedTuple):
    """Commands under one name."""

    name: str
    """All words up to this group, such as `operator raft`."""
    synopsis: str
    commands: Mapping[str, "Action | Group | LazyCommand"]
    examples: Sequence[str] = ()
    """Command lines without the program's name."""

    def __call__(self, arguments: Sequence[str], load_schema: LoadSchema = lack_schema) -> int:
        first = arguments[0] if arguments else ""
        if first in HELP_FLAGS:
            print(self._format_help())
            return 0
        command = self.commands.get(first)
        if command is None:
            print(self._format_help(), file=sys.stderr)
            return 1
        handler = command.load() if isinstance(command, LazyCommand) else command
        return handler(arguments[1:], load_schema)

    def _format_help(self) -> str:
        lines = [f"Usage: {program_name()} {self.name} <subcommand> [options] [args]", "", f"  {self.synopsis}."]
        if self.examples:
            lines += ["", "  For example:", "", *(f"      $ {program_name()} {example}" for example in self.examples)]
        synopses = {name: command.synopsis for name, command in self.commands.items()}
        return "\n".join([*lines, "", "Subcommands:", format_command_list(synopses)])


def format_command_list(synopses: Mapping[str, str]) -> str:
    width = max(map(len, synopses))
    return "\n".join(f"    {name.ljust(width)}    {synopsis}" for name, synopsis in sorted(synopses.items()))
