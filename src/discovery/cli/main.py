"""The commands of the core, and the selection of the one that the first argument names."""

import io
import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from types import FrameType
from typing import Final, NamedTuple, TextIO, cast

from .action import Action, Group, LazyCommand, format_command_list
from .escaping import EscapingStream
from .flags import HELP_FLAGS, LoadSchema, program_name

_COMMANDS: Final[Mapping[str, LazyCommand]] = {
    "acl": LazyCommand("acl:ACL", "Manages ACL tokens, policies, roles and auth methods"),
    "agent": LazyCommand("agent:AGENT", "Runs an agent"),
    "catalog": LazyCommand("catalog:CATALOG", "Lists datacenters, nodes and services in the catalog"),
    "check": LazyCommand("check:CHECK", "Runs the agent's health checks"),
    "completion": LazyCommand("completion:COMPLETION", "Prints a completion script for bash, zsh or fish"),
    "event": LazyCommand("event:EVENT", "Fires a user event"),
    "force-leave": LazyCommand("members:FORCE_LEAVE", "Forces a failed member into the left state"),
    "info": LazyCommand("info:INFO", "Shows runtime information about the agent"),
    "init": LazyCommand("command:INIT", "Generates certificates, tokens and configuration for a cluster", "discovery.cli.init"),
    "join": LazyCommand("members:JOIN", "Joins the agent to a cluster"),
    "keygen": LazyCommand("keyring:KEYGEN", "Generates a gossip encryption key"),
    "keyring": LazyCommand("keyring:KEYRING", "Manages gossip encryption keys"),
    "kv": LazyCommand("kv:KV", "Reads and writes the KV store"),
    "leave": LazyCommand("members:LEAVE", "Gracefully leaves the cluster and shuts down"),
    "lock": LazyCommand("lock:LOCK", "Runs a command while holding a lock"),
    "maint": LazyCommand("maint:MAINT", "Enables and disables maintenance mode"),
    "man": LazyCommand("man:MAN", "Prints the man page"),
    "members": LazyCommand("members:MEMBERS", "Lists the members of the gossip pool"),
    "monitor": LazyCommand("monitor:MONITOR", "Streams the log of the agent"),
    "operator": LazyCommand("operator:OPERATOR", "Provides cluster-level tools, such as Raft and autopilot management"),
    "query": LazyCommand("query:QUERY", "Splits the lookups of a prepared query between releases"),
    "reload": LazyCommand("info:RELOAD", "Reloads the agent's configuration"),
    "rtt": LazyCommand("rtt:RTT", "Estimates the round-trip time between two nodes"),
    "services": LazyCommand("services:SERVICES", "Registers, drains and deregisters the agent's services"),
    "snapshot": LazyCommand("snapshot:SNAPSHOT", "Saves, restores and inspects snapshots of server state"),
    "tls": LazyCommand("tls:TLS", "Creates CAs and certificates"),
    "validate": LazyCommand("validate:VALIDATE", "Validates configuration files and directories"),
    "version": LazyCommand("version:VERSION", "Shows the version"),
    "watch": LazyCommand("watch:WATCH", "Shows selected data, or runs a command whenever it changes"),
}
PROGRAM: Final = Group("", "", _COMMANDS)
_TASKS: Final = {
    "Find out what is wrong": (
        "status",
        "doctor",
        "members",
        "history",
        "sql",
        "monitor",
        "info",
        "rtt",
        "troubleshoot",
        "debug",
    ),
    "Register and find services": ("services", "catalog", "query", "callers", "check", "maint", "watch"),
    "Store keys and coordinate processes": ("kv", "lock", "event", "range"),
    "Run an agent": ("agent", "validate", "reload", "join", "leave", "etcd"),
    "Set up and operate a cluster": ("init", "apply", "operator", "snapshot", "force-leave", "peering", "migrate"),
    "Control access and encryption": ("acl", "login", "logout", "tls", "keygen", "keyring"),
    "Run a service mesh": ("connect", "intention", "config"),
}
"""Headings of the help page with their commands. All other commands are listed last."""
_VERSION_FLAGS: Final = frozenset({"-v", "-version", "--version"})
_UNKNOWN_COMMAND: Final = 127


def run_program(load_schema: LoadSchema, arguments: Sequence[str]) -> int:
    """Run a command and return the exit code. Raises `SystemExit` after a help page or an invalid flag."""
    is_agent = bool(arguments) and arguments[0] in ("agent", "etcd")
    if is_agent:
        _hold_signals()
    for stream in (sys.stdout, sys.stderr):
        # Like Consul, use UTF-8 for every locale. Invalid bytes in names and values are passed through unchanged.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")
    try:
        # The log of an agent has its own escapes. It replaces both streams until the process ends.
        if is_agent:
            code = _run_command(load_schema, arguments)
        else:
            with (
                redirect_stdout(cast(TextIO, EscapingStream(sys.stdout))),
                redirect_stderr(cast(TextIO, EscapingStream(sys.stderr))),
                _repeat_discarded_interrupts(),
            ):
                code = _run_command(load_schema, arguments)
        sys.stdout.flush()
        return code
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except BrokenPipeError:
        # The reader closed the pipe. Replace stdout, so that the interpreter does not fail when it flushes the rest at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 128 + signal.SIGPIPE


@contextmanager
def _repeat_discarded_interrupts() -> Iterator[None]:
    """Raise a `KeyboardInterrupt` again if Python has discarded it.

    A signal handler raises this exception in whatever code is running. If that code is a finalizer, such as `Popen.__del__` or
    the callback of a weak reference, Python only prints the exception, and a command such as `watch` would run on.
    """
    previous_hook = sys.unraisablehook

    def handle_discarded(discarded: sys.UnraisableHookArgs) -> None:
        if issubclass(discarded.exc_type, KeyboardInterrupt):
            # An exception of this hook would be discarded too. Python calls a profile function at the next call or return, and
            # removes it when it raises an exception.
            sys.setprofile(raise_outside_hook)
        else:
            previous_hook(discarded)

    def raise_outside_hook(frame: FrameType, _event: str, _argument: object) -> None:
        if frame.f_code is not handle_discarded.__code__:
            raise KeyboardInterrupt

    sys.unraisablehook = handle_discarded
    try:
        yield
    finally:
        sys.unraisablehook = previous_hook


def _hold_signals() -> None:
    """Set up an agent's signals for the time before its event loop runs, while it imports modules and reads its configuration.

    - SIGINT ends the process. This needs a handler, because a shell script starts background processes with SIGINT ignored.
    - SIGTERM and SIGUSR2 keep their default action, which ends the process too.
    - SIGHUP and SIGUSR1 stay pending until `daemon/run.py` has installed their handlers. By default, they would end the process.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGHUP, signal.SIGUSR1))
    # An exception could be lost in a module that is being imported. There is nothing to clean up yet.
    signal.signal(signal.SIGINT, lambda number, _: os._exit(128 + number))


def _run_command(load_schema: LoadSchema, arguments: Sequence[str]) -> int:
    first = arguments[0] if arguments else ""
    if first in _VERSION_FLAGS:
        first = "version"
        arguments = ["version"]
    if command := PROGRAM.find(first, load_schema):
        return command(arguments[1:], load_schema)
    if first == "help" and (topic := _find_command(PROGRAM, arguments[1:], load_schema)) is not PROGRAM:
        return topic(["-help"], load_schema)
    if PROGRAM.report_unknown(first, load_schema):
        # The list of commands would push the suggestion off the screen.
        print(f'"{program_name()} -help" lists all commands.', file=sys.stderr)
        return _UNKNOWN_COMMAND
    commands = _format_tasks(PROGRAM.with_features(load_schema))
    usage = f"Usage: {program_name()} [--version] [--help] <command> [<args>]\n\nAvailable commands are:\n{commands}\n"
    print(usage, file=sys.stdout if first in HELP_FLAGS else sys.stderr)
    return 0 if first in HELP_FLAGS else _UNKNOWN_COMMAND


def _find_command(parent: Action | Group, words: Sequence[str], load_schema: LoadSchema) -> Action | Group:
    """Return the command that the first words name, or else `parent`."""
    command = parent.find(words[0], load_schema) if words and isinstance(parent, Group) else None
    return _find_command(command, words[1:], load_schema) if command else parent


def _format_tasks(program: Group) -> str:
    lines = format_command_list(program)
    tasks = {task: [lines.pop(name) for name in names if name in lines] for task, names in _TASKS.items()}
    tasks["Other"] = list(lines.values())
    sections = ("\n".join([f"\n  {task}:", *commands]) for task, commands in tasks.items() if commands)
    return "\n".join([*sections, f'\n"{program_name()} <command> -help" shows examples and options.'])


class Command(NamedTuple):
    words: tuple[str, ...]
    """Words after the binary's name, such as `("kv", "get")`. Empty for the binary itself."""
    definition: Action | Group


def iterate_commands(
    load_schema: LoadSchema, words: tuple[str, ...] = (), definition: Action | Group = PROGRAM
) -> Iterator[Command]:
    """Yield a command, by default the binary, and then all commands below it in alphabetical order. This imports them all."""
    if isinstance(definition, Action):
        yield Command(words, definition)
        return
    group = definition.with_features(load_schema)
    yield Command(words, group)
    for name, member in sorted(group.commands.items()):
        yield from iterate_commands(load_schema, (*words, name), member.load() if isinstance(member, LazyCommand) else member)
