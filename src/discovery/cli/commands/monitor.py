"""`monitor`: stream of the agent's log."""

import sys
from typing import IO, Final

from discovery.api_client.client import Client, Params
from discovery.cli import subprocesses
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, is_json

_STREAM_ENDED: Final = "The agent closed the log stream: it has stopped or is no longer reachable."


def _monitor(args: Arguments) -> int:
    params = {"loglevel": args.text("log-level"), "logjson": "true" if args.flag("log-json") or is_json(args) else ""}
    try:
        with subprocesses.raise_on_interrupt(), error_context("Error starting monitor"):
            _print_lines(create_client(args), params)
    except KeyboardInterrupt:
        return 0
    raise CommandError(_STREAM_ENDED)


def _print_lines(client: Client, params: Params) -> None:
    with client.stream("/v1/agent/monitor", params) as lines:
        while line := _read_line(lines):
            sys.stdout.write(line.decode(errors="replace"))
            sys.stdout.flush()


def _read_line(lines: IO[bytes]) -> bytes:
    """Return the next line, or empty bytes when the stream has ended or failed."""
    try:
        return lines.readline()
    except OSError:
        return b""


MONITOR: Final = Action(
    "monitor [options]",
    "Streams the agent's logs",
    _monitor,
    (
        *AGENT_FLAGS,
        FORMAT,
        Flag("log-level", help="Minimum log level: trace, debug, info, warn or err.", default="INFO"),
        Flag("log-json", FlagType.BOOL, "Show each line as a JSON object."),
    ),
    examples=("-log-level=debug",),
)
