"""Selection of the command that the first argument names."""

import sys
from typing import Final

from .action import format_command_list
from .flags import HELP_FLAGS, LoadSchema, program_name
from .registry import COMMANDS

_VERSION_FLAGS: Final = frozenset({"-v", "-version", "--version"})
_UNKNOWN_COMMAND: Final = 127


def run_command(arguments: list[str], load_schema: LoadSchema) -> int:
    """Run the command and return its exit code."""
    first = arguments[0] if arguments else ""
    if first in HELP_FLAGS:
        print(_format_usage())
        return 0
    if first in _VERSION_FLAGS:
        first, arguments = "version", ["version"]
    command = COMMANDS.get(first)
    if command is None:
        print(_format_usage(), file=sys.stderr)
        return _UNKNOWN_COMMAND
    return command.load()(arguments[1:], load_schema)


def _format_usage() -> str:
    synopses = {name: command.synopsis for name, command in COMMANDS.items()}
    commands = format_command_list(synopses)
    return f"Usage: {program_name()} [--version] [--help] <command> [<args>]\n\nAvailable commands are:\n{commands}\n"
