"""One section for each command, from the definitions behind `-help`."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence

from discovery.__main__ import load_schema
from discovery.cli.action import Action, Group
from discovery.cli.flags import HTTP_OPTIONS, Flag, FlagType
from discovery.cli.main import Command, iterate_commands

from .descriptions import Problems, require_description
from .markup import Part, escape, format_code, format_link, format_table

_PAGE = "cli.md"
_SHARED_HEADING = "Connection flags"


def generate(problems: Problems) -> Iterator[Part]:
    commands = [command for command in iterate_commands(load_schema) if command.words]
    actions = (definition for _, definition in commands if isinstance(definition, Action))
    uses = Counter(flag for action in actions for flag in action.flags if flag.group == HTTP_OPTIONS)
    shared = [flag for flag, count in uses.items() if count > 1]
    yield Part(_PAGE, "overview", [_format_overview(commands, ())])
    yield Part(_PAGE, "shared-flags", [_format_flags(shared, "every command", problems)])
    yield Part(_PAGE, "commands", (block for each in commands for block in _format_command(each, commands, shared, problems)))


def _format_overview(commands: Sequence[Command], parent: tuple[str, ...]) -> str:
    """Return a table of the commands directly below `parent`."""
    rows = (
        (format_link(f"discovery {' '.join(words)}", f"`{words[-1]}`"), f"{escape(definition.synopsis)}.")
        for words, definition in commands
        if words[:-1] == parent
    )
    return format_table(("Subcommand" if parent else "Command", "Description"), rows)


def _format_command(command: Command, commands: Sequence[Command], shared: Collection[Flag], problems: Problems) -> Iterator[str]:
    words, definition = command
    name = f"discovery {' '.join(words)}"
    yield f"{'##' if len(words) == 1 else '###'} `{name}`"
    synopsis = escape(require_description(definition.synopsis, f"The command {name}", problems))
    if isinstance(definition, Group):
        yield f"{synopsis}."
        yield _format_overview(commands, words)
        return
    yield f"{synopsis}. {escape(' '.join(definition.description.split()))}".rstrip()
    examples = "\n".join(f"$ discovery {line}" for line in definition.example_lines)
    yield f"```text\nUsage: discovery {definition.usage}\n\n{examples}\n```"
    if own := [flag for flag in definition.flags if flag not in shared]:
        yield _format_flags(own, name, problems)
    if names := sorted(f"-{flag.name}" for flag in definition.flags if flag in shared):
        yield f"{format_link(_SHARED_HEADING)}: {format_code(names)}"


def _format_flags(flags: Iterable[Flag], command: str, problems: Problems) -> str:
    rows = []
    for flag in sorted(flags, key=lambda flag: flag.name):
        text = escape(require_description(flag.help, f"The flag -{flag.name} of {command}", problems))
        value = f"=<{flag.value_name}>" if flag.value_name else ""
        rows.append((f"`-{flag.name}{value}`", text + _format_default(flag)))
    return format_table(("Flag", "Description"), rows)


def _format_default(flag: Flag) -> str:
    if not flag.default or "default" in flag.help.lower():
        return ""
    return f" Default: `{'true' if flag.type is FlagType.BOOL else flag.default}`."
