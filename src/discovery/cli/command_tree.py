"""List of all commands with their flags, for shell completion and the manual page. Creating it imports every command."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from .action import Action, Group, LazyCommand
from .registry import COMMANDS

_PROGRAM: Final = Group("", "", COMMANDS)


class Command(NamedTuple):
    words: tuple[str, ...]
    """Words after the program's name, such as `("kv", "get")`. Empty for the program itself."""
    definition: Action | Group


def iterate_commands(words: tuple[str, ...] = (), definition: Action | Group = _PROGRAM) -> Iterator[Command]:
    """Yield a command, by default the program, and then all commands below it in alphabetical order."""
    yield Command(words, definition)
    if isinstance(definition, Group):
        for name, member in sorted(definition.commands.items()):
            yield from iterate_commands((*words, name), member.load() if isinstance(member, LazyCommand) else member)
