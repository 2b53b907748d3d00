"""`watch`: prints selected data once, or runs a command whenever the data changes."""

import contextlib
import json
from typing import Final

from discovery.cli import subprocesses
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import ARGUMENTS, Arguments, Flag, FlagType
from discovery.cli.output import JSON_FORMAT, print_json
from discovery.cli.watching.results import LatestResult, Reading, Wait, read_results
from discovery.model import read_purposes
from discovery.model.watches import INDEX_VARIABLE, MAX_RETRY_SECONDS, WATCH_TYPES, WatchQuery, build_query
from discovery.syntax.duration import Duration, InvalidDuration
from discovery.syntax.go_text import parse_bool
lazy from discovery.cli.watching.file_updater import FileUpdater

_TEXT_FLAGS: Final = ("filter", "key", "name", "prefix", "service", "service-id", "state")
_FILE_WAIT: Final = "1s:10s"


def _build_query(args: Arguments) -> WatchQuery:
    values: dict[str, object] = {flag.replace("-", "_"): args.text(flag) for flag in _TEXT_FLAGS if args.text(flag)}
    if args.texts("tag"):
        values["tag"] = args.texts("tag")
    if args.text("passingonly"):
        try:
            values["passingonly"] = parse_bool(args.text("passingonly"))
        except ValueError as error:
            raise CommandError(f"Failed to parse passingonly flag: {error}") from None
    try:
        return build_query(args.text("type"), values)
    except ValueError as error:
        raise (CommandError if args.text("type") else UsageError)(str(error)) from None


def _parse_wait(text: str) -> Wait:
    """Parse `MIN` or `MIN:MAX`, as consul-template does. Raise `CommandError`."""
    quiet, colon, longest = text.partition(":")
    with contextlib.suppress(InvalidDuration):
        seconds = Duration.parse(quiet).seconds
        wait = Wait(seconds, Duration.parse(longest).seconds if colon else 4 * seconds)
        if 0 <= wait.quiet_seconds <= wait.max_seconds:
            return wait
    raise CommandError(f'invalid value "{text}" for flag -wait: expected MIN or MIN:MAX with MIN at most MAX, such as 1s:5s')


def _watch(args: Arguments) -> None:
    query = _build_query(args)
    wait = _parse_wait(args.text("wait") or _FILE_WAIT)
    if not 0 < args.duration("timeout").seconds <= 24 * 3600:
        raise CommandError(f'invalid value "{args.duration("timeout")}" for flag -timeout: expected more than 0s and at most 24h')
    client = create_client(args)._replace(purpose=read_purposes.WATCH, empty_results=None)
    with contextlib.suppress(KeyboardInterrupt), subprocesses.raise_on_interrupt():
        if args.text("output"):
            FileUpdater(args, query, client, wait).run()
        with error_context("Error querying Consul agent"):
            client.get("/v1/agent/self")
        readings = read_results(query, client, is_single=not args.positional)
        if not args.positional:
            print_json(json.loads(next(each.result for each in readings if each.result)))
        elif args.text("wait"):
            latest = LatestResult(query.type, readings, wait)
            while True:
                _run_handler(args, latest.take(MAX_RETRY_SECONDS))
        else:
            for reading in readings:
                _run_handler(args, reading)


def _run_handler(args: Arguments, reading: Reading | None) -> None:
    """Run the handler if there is a new result. Raise `CommandError` if it fails."""
    if reading and reading.result:
        variables = {INDEX_VARIABLE: str(reading.result_index)}
        code, _ = subprocesses.run(args.positional, shell=args.flag("shell"), text=reading.result, variables=variables)
        if code:
            raise CommandError(f"Error executing handler: {subprocesses.describe_exit(code)}")


WATCH: Final = Action(
    "watch [options] -type=TYPE [child...]",
    "Watches for changes and runs a handler",
    _watch,
    (
        *SERVER_FLAGS,
        JSON_FORMAT,
        Flag("type", help=f"Watch type: {', '.join(WATCH_TYPES)}."),
        Flag("key", help="Key to watch, for -type=key."),
        Flag("prefix", help="Key prefix to watch, for -type=keyprefix."),
        Flag("service", help="Service to watch, for -type=service and connect_leaf, and optionally for -type=checks."),
        Flag("service-id", help="ID of the local service to watch, for -type=agent_service."),
        Flag("filter", help="Filter expression, for -type=services, nodes, service and checks."),
        Flag("tag", FlagType.LIST, "Tag that the instances must have, for -type=service. May be repeated."),
        Flag("passingonly", help="Include only instances whose checks are all passing, for -type=service.", metavar="true|false"),
        Flag("state", help="Check status to watch, for -type=checks."),
        Flag("name", help="Event name to watch, for -type=event."),
        Flag(
            "shell",
            FlagType.BOOL,
            "Whether to run the command in a shell.",
            default=True,
            needs=(ARGUMENTS,),
            is_dispensable=True,
        ),
        Flag(
            "wait",
            help="Time without a change after which the handler runs, and the maximum delay, which defaults to four times as "
            f"much. The default is {_FILE_WAIT} with -output, and otherwise no delay.",
            metavar="min[:max]",
            needs=(ARGUMENTS,),
        ),
        Flag(
            "output",
            help="File to replace with the handler's output, if that differs. It keeps its owner and mode.",
            metavar="path",
            needs=(ARGUMENTS,),
            refuses_empty=True,
            refuses_repeat=True,
        ),
        Flag(
            "check",
            help="Shell command that validates the installed file. If it fails, the old file is restored.",
            metavar="command",
            needs=("output",),
            refuses_empty=True,
            refuses_repeat=True,
        ),
        Flag(
            "then",
            help="Shell command to run after the file has changed and passed the check. It is repeated until it succeeds.",
            metavar="command",
            needs=("output",),
            refuses_empty=True,
            refuses_repeat=True,
        ),
        Flag(
            "timeout",
            FlagType.DURATION,
            "Time after which the handler, -check or -then is killed and counts as failed.",
            default=Duration.parse("1m"),
            needs=("output",),
        ),
        Flag(
            "report",
            FlagType.BOOL,
            "Register a service that is critical while the file is out of date. For web.conf, its name is watch-web-conf.",
            needs=("output",),
        ),
    ),
    "The handler receives the data as JSON on stdin, and its index in the CONSUL_INDEX environment variable. Without a "
    "handler, the command prints the current data and exits. A failed handler ends the watch, except with -output, which "
    "keeps the old file and retries.",
    own_arguments=0,
    examples=(
        "-type=service -service=web",
        "-type=key -key=app/port ./reload.sh",
        "-type=service -service=web -output=web.conf -check='nginx -t' -then='nginx -s reload' ./render",
    ),
)
