"""Types of commands: an `Action` does something and has flags, and a `Group` contains further commands.

This module, like all modules that every command imports, uses named tuples instead of dataclasses. Dataclasses would make the
start of each command a quarter slower.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import NamedTuple, cast
lazy import difflib

from discovery.api_client.errors import EndpointError
from discovery.syntax.user_files import InvalidFile

from . import surplus_arguments
from .empty_results import EmptyResults
from .errors import CommandError, UsageError
from .flags import (
    HELP_FLAGS,
    Arguments,
    CommandHelp,
    Flag,
    LoadSchema,
    check_flags,
    format_examples,
    format_help,
    parse,
    program_name,
    raise_missing_schema,
)
from .output import validate_format

type Handler = Action | Group
"""Command that is called with the arguments after its name, and returns the exit code."""


class Action(NamedTuple):
    """Command that does something. `run` returns the exit code (None means 0) or raises `CommandError`."""

    usage: str
    """Usage line without the binary's name, such as `kv get [options] [KEY_OR_PREFIX]`."""
    synopsis: str
    """One line that describes the command in the list of its group."""
    run: Callable[[Arguments], int | None]
    flags: tuple[Flag, ...] = ()
    description: str = ""
    """Text of the help page after the synopsis."""
    own_arguments: int | None = None
    """Number of positional arguments that belong to this command.

    Later ones are passed on to another command. None means that nothing is passed on.
    """
    flag_error_code: int = 1
    """Exit code after an invalid flag."""
    examples: Sequence[str] = ("",)
    """Flags and arguments of each example on the help page. The default is one example that has only the command's name."""
    mixes_flags: bool = False
    """Whether flags may also follow arguments."""

    @property
    def name(self) -> str:
        """Words that select the command, such as `kv get`."""
        return self.usage.partition(" [")[0]

    @property
    def example_lines(self) -> list[str]:
        """Examples as command lines without the binary's name."""
        return [f"{self.name} {example}".rstrip() for example in self.examples]

    @property
    def takes_arguments(self) -> bool:
        """Whether the usage line names an argument after `[options]`.

        If so, the command itself checks the number of arguments.
        """
        words = self.usage.replace("[options of the agent]", "").partition("[options]")[2].split()
        return any(not word.startswith("-") for word in words)

    def __call__(self, arguments: Sequence[str], load_schema: LoadSchema = raise_missing_schema) -> int:
        help_text = CommandHelp(self.usage, f"{self.synopsis}. {self.description}".strip().replace("\n", " "), self.example_lines)
        empty_results = EmptyResults()
        try:
            checks_order = self.name not in surplus_arguments.READING_COMMANDS
            args = parse(
                help_text,
                self.flags,
                arguments,
                own_arguments=self.own_arguments,
                error_code=self.flag_error_code,
                checks_order=checks_order,
                mixes_flags=self.mixes_flags,
            )
            if args.positional and not self.takes_arguments:
                if not surplus_arguments.can_ignore(self.name, args):
                    raise CommandError(self._describe_surplus(args.positional))
                args = args._replace(positional=(), warnings=(*args.warnings, surplus_arguments.describe(args.positional)))
            args = check_flags(args, self.flags)
            for warning in args.warnings:
                print(f"Warning: {warning}", file=sys.stderr)
            validate_format(args, self.flags)
            return self.run(args._replace(load_schema=load_schema, empty_results=empty_results)) or 0
        except UsageError as error:
            print(f"{error}\n\n{format_help(help_text, self.flags)}", file=sys.stderr)
            return error.code
        except CommandError as error:
            print(error, file=sys.stderr)
            return error.code
        except (EndpointError, InvalidFile) as error:
            print(error, file=sys.stderr)
            return 1
        finally:
            if explanation := empty_results.explain():
                print(explanation, file=sys.stderr)

    def _describe_surplus(self, arguments: Sequence[str]) -> str:
        # Consul words this error differently for the agent.
        if self.usage.startswith("agent "):
            return f"==> Unexpected extra arguments: [{' '.join(arguments)}]"
        return f"Too many arguments (expected 0, got {len(arguments)})"


class LazyCommand(NamedTuple):
    """Command whose module is imported only when it is called."""

    location: str
    """`module:name` of a handler. The module is in `package`."""
    synopsis: str
    package: str = f"{__package__}.commands"

    def load(self) -> Handler:
        module, _, name = self.location.partition(":")
        package = import_module(self.package)
        # The commands of a small feature are in one module instead of a package.
        source = import_module(f"{self.package}.{module}") if hasattr(package, "__path__") else package
        return cast(Handler, getattr(source, name))


class Group(NamedTuple):
    """Commands under one name."""

    name: str
    """Full name of the group as it is typed on the command line, such as `operator raft`."""
    synopsis: str
    commands: Mapping[str, Action | Group | LazyCommand]
    examples: Sequence[str] = ()
    """Example command lines for the help page, without the binary's name."""
    internal: Mapping[str, Action] = {}
    """Commands that only the binary itself calls. No list shows them."""

    def __call__(self, arguments: Sequence[str], load_schema: LoadSchema = raise_missing_schema) -> int:
        first = arguments[0] if arguments else ""
        if command := self.find(first, load_schema):
            return command(arguments[1:], load_schema)
        self.report_unknown(first, load_schema)
        lines = [f"Usage: {program_name()} {self.name} <subcommand> [options] [args]", "", f"  {self.synopsis}."]
        if self.examples:
            lines += ["", format_examples(self.examples)]
        lines += ["", "Subcommands:", *format_command_list(self.with_features(load_schema)).values()]
        print(*lines, sep="\n", file=sys.stdout if first in HELP_FLAGS else sys.stderr)
        return 0 if first in HELP_FLAGS else 1

    def report_unknown(self, name: str, load_schema: LoadSchema) -> bool:
        """Print that the command `name` is unknown, and return whether a similar command was suggested.

        Print nothing if `name` is empty, `help` or a flag.
        """
        if not name or name == "help" or name.startswith("-"):
            return False
        similar = difflib.get_close_matches(name.lower(), self.with_features(load_schema).commands, n=1)
        hint = f' Did you mean "{similar[0]}"?' if similar else ""
        print(f'Unknown command "{name}".{hint}\n', file=sys.stderr)
        return bool(similar)

    def find(self, name: str, load_schema: LoadSchema) -> Handler | None:
        """Import and return the command `name`, or None. Features are loaded only if the group itself has no such command."""
        command = self.commands.get(name) or self.internal.get(name) or self.with_features(load_schema).commands.get(name)
        return command.load() if isinstance(command, LazyCommand) else command

    def with_features(self, load_schema: LoadSchema) -> Group:
        """Return this group with the commands that features add to it. Raises `ValueError` if a name is declared twice."""
        commands = dict(self.commands)
        for feature in load_schema().features:
            for words, synopsis in feature.cli.items():
                group, _, name = words.rpartition(" ")
                if group != self.name:
                    continue
                if name in commands:
                    raise ValueError(f"the command {words!r} of the feature {feature.name} is declared twice")
                module = (words if name in feature.cli else name).replace("-", "_").replace(" ", "_")
                commands[name] = LazyCommand(f"{module}:{module.upper()}", synopsis, f"{feature.package}.commands")
        # Completion scripts list the commands in this order.
        return self._replace(commands=dict(sorted(commands.items()))) if commands != self.commands else self


def format_command_list(group: Group) -> dict[str, str]:
    """Return the line of each command in the group's help page, in alphabetical order. The key is the command's name."""
    width = max(map(len, group.commands))
    return {name: f"    {name.ljust(width)}    {command.synopsis}" for name, command in sorted(group.commands.items())}
