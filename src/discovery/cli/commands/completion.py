"""`completion`: scripts with which shells complete commands and flags.

A script contains all commands, so that completion need not wait for the binary to start. It matches the words before the
cursor against one pattern for each command. Arguments and values of flags are completed as file names.
"""

from collections.abc import Callable
from shlex import quote
from typing import Final

from discovery.cli.action import Action, Group
from discovery.cli.flags import Arguments, program_name
from discovery.cli.main import Command, iterate_commands

_BASH: Final = """\
_%(program)s() {
    local current=${COMP_WORDS[COMP_CWORD]} candidates=
    case "${COMP_WORDS[*]:1:COMP_CWORD-1} " in
%(cases)s
    esac
    COMPREPLY=()
    if [[ $candidates != -* || $current == -* ]]; then
        COMPREPLY=($(compgen -W "$candidates" -- "${current/#--/-}"))
    fi
}
complete -o default -F _%(program)s %(program)s"""

_ZSH: Final = """\
#compdef %(program)s
_%(program)s() {
    local -a candidates
    case "${words[2,CURRENT-1]} " in
%(cases)s
    esac
    if compset -P 1 '-*=' || [[ $candidates[1] == -* && $PREFIX != -* ]]; then
        _files
    else
        _describe %(program)s candidates
    fi
}
# zsh runs a file in fpath as the completion function. A sourced file must register the function.
if [[ $zsh_eval_context[-1] == loadautofunc ]]; then
    _%(program)s "$@"
else
    compdef _%(program)s %(program)s
fi"""

_FISH: Final = """\
function __%(program)s_complete
    set -l words (commandline -opc)
    set -e words[1]
    set -l current (commandline -ct)
    set -l candidates
    switch "$words "
%(cases)s
    end
    if set -l flag (string match -r -- '^-[^=]+=' "$current")
        printf '%%s\\n' $flag(__fish_complete_path (string replace -- $flag '' "$current"))
    else if string match -q -- '-*' "$candidates[1]"; and not string match -q -- '-*' "$current"
        __fish_complete_path "$current"
    else
        printf '%%s\\t%%s\\n' $candidates
    end
end
complete -c %(program)s -f -a '(__%(program)s_complete)'"""


def _list_candidates(command: Command) -> dict[str, str]:
    """Return the words that can follow a command, each with one sentence of help."""
    if isinstance(command.definition, Group):
        candidates = {name: member.synopsis for name, member in command.definition.commands.items()}
    else:
        candidates = {f"-{flag.name}": flag.help.split(". ")[0].removesuffix(".") for flag in command.definition.flags}
    return {**candidates, "-help": "Help page"}


def _format_pattern(command: Command) -> str:
    """Return the shell pattern that matches the words before the cursor when the user is typing `command`.

    For a group, the pattern is its name and a space, such as `kv `. For an action, any words may follow, as in `kv get *`.
    """
    return " ".join(command.words) + (" " if isinstance(command.definition, Group) else " *")


def _format_case(command: Command, candidates: str) -> str:
    pattern = _format_pattern(command).replace(" ", "\\ ")
    return f"        {pattern}) candidates={candidates} ;;"


def _format_bash_case(command: Command) -> str:
    return _format_case(command, quote(" ".join(_list_candidates(command))))


def _format_zsh_case(command: Command) -> str:
    candidates = " ".join(quote(f"{word}:{text}") for word, text in _list_candidates(command).items())
    return _format_case(command, f"({candidates})")


def _format_fish_case(command: Command) -> str:
    # In fish, a backslash is special even between single quotes.
    candidates = " ".join(quote(text.replace("\\", "\\\\")) for pair in _list_candidates(command).items() for text in pair)
    return f"        case {quote(_format_pattern(command))}\n            set candidates {candidates}"


def _create_action(shell: str, template: str, format_case: Callable[[Command], str], example: str) -> Action:
    def print_script(args: Arguments) -> None:
        print(template % {"program": program_name(), "cases": "\n".join(map(format_case, iterate_commands(args.load_schema)))})

    return Action(f"completion {shell}", f"Prints the completion script for {shell}", print_script, examples=(example,))


COMPLETION: Final = Group(
    "completion",
    "Prints a shell completion script",
    {
        "bash": _create_action("bash", _BASH, _format_bash_case, "> ~/.local/share/bash-completion/completions/discovery"),
        "fish": _create_action("fish", _FISH, _format_fish_case, "| source"),
        "zsh": _create_action("zsh", _ZSH, _format_zsh_case, '> "${fpath[1]}/_discovery"'),
    },
    ("completion bash > ~/.local/share/bash-completion/completions/discovery", "completion fish | source"),
)
