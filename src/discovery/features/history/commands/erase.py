"""The `history erase` command, which erases recorded key values from every agent's history."""

import sys
import time
from typing import Final

from discovery.api_client.client import Params
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, is_json, print_result
from discovery.syntax.duration import Duration

from .versions import parse_key

_PATH: Final = "/v1/history/erasure"
_POLL_SECONDS: Final = 0.2
_PRESENT_VALUES: Final = (
    "A key's current value is kept and recorded again. Overwrite or delete the key first, and rotate any leaked secret."
)


def _erase(args: Arguments) -> None:
    is_prefix = args.flag("recurse")
    is_check = args.flag("check")
    key = "" if is_prefix and list(args.positional) == ["/"] else parse_key(args)
    if not key:
        subject = "ALL keys"
    elif is_prefix:
        subject = escape_unprintable(f'all keys that begin with "{key}"')
    else:
        subject = escape_unprintable(f'the key "{key}"')
    if is_check and args.texts("forget"):
        raise CommandError("Error! -check changes nothing, so it cannot be used with -forget")
    if not (is_check or args.flag("yes")):
        _confirm(args, subject)
    client = create_client(args)
    params: Params = {"key": key or True, "recurse": is_prefix}
    with error_context("Error checking the erasure" if is_check else "Error erasing the values"):
        response = client.get(_PATH, params) if is_check else client.put(_PATH, None, {**params, "forget": args.texts("forget")})
        status = response.json()
    deadline = time.monotonic() + args.duration("wait") / 1e9
    while status["Pending"] and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        with error_context("Error! The erasure was accepted, but its status is unknown. Run the command with -check. Cause"):
            status = client.get(_PATH, params).json()
    if status["Pending"]:
        raise CommandError(
            f"Error! These agents may still store and serve the values: {escape_unprintable(', '.join(status['Pending']))}\n"
            "Each agent erases them once it reaches the servers. Start it or check its log, then run the command with -check.\n"
            "If its history.db* files no longer exist, run the command with -forget=NODE."
        )
    names = escape_unprintable(", ".join(status["Erased"]))
    text = f"Success! Erased the recorded values of {subject} on: {names}\n{_PRESENT_VALUES}"
    if key.endswith("/") and not is_prefix:
        text += "\nThe keys under it were not erased. To erase them, run the command with -recurse."
    print_result(args, text if names else f"No agent of this datacenter records {subject}.", status)


def _confirm(args: Arguments, subject: str) -> None:
    if is_json(args):
        raise CommandError("Error! -format=json cannot prompt for confirmation, so -yes is required")
    print(f"This erases the recorded values of {subject} on all agents of the datacenter, and cannot be undone.")
    print(f'{_PRESENT_VALUES}\nType "yes" to erase them: ', end="", flush=True)
    if not (answer := sys.stdin.readline()):
        raise CommandError("\nError! No confirmation was received. In a script, set -yes. Nothing was erased.")
    if answer.strip() != "yes":
        raise CommandError("Nothing was erased")


ERASE: Final = Action(
    "history erase [options] KEY",
    "Erases the recorded values of a key or a prefix on all agents",
    _erase,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("recurse", FlagType.BOOL, 'Treat KEY as a prefix. Use "/" for all keys.'),
        Flag("yes", FlagType.BOOL, "Skip the confirmation prompt."),
        Flag("wait", FlagType.DURATION, "Time to wait for all agents to erase the values.", default=Duration.parse("30s")),
        Flag("check", FlagType.BOOL, "Wait for an earlier erase of the same key or prefix instead of starting a new one."),
        Flag("forget", FlagType.LIST, "Agent whose history no longer exists. May be repeated.", metavar="node"),
    ),
    "If some agents do not erase the values in time, the command fails and lists them. They catch up automatically later.",
    examples=("app/password",),
)
