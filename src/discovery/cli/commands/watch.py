"""`watch`: prints selected data once, or runs a command whenever the data changes."""

import contextlib
import json
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Final

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.base.backoff import Backoff
from discovery.cli import subprocesses
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import ARGUMENTS, Arguments, Flag, FlagType
from discovery.cli.output import JSON_FORMAT, print_json
from discovery.model import read_purposes
from discovery.model.watches import (
    FIRST_RETRY_SECONDS,
    HIDDEN_HEADER,
    INDEX_VARIABLE,
    MAX_RETRY_SECONDS,
    WATCH_TYPES,
    ReadRule,
    WatchProgress,
    WatchQuery,
    build_query,
)
from discovery.syntax.go_text import parse_bool

_TEXT_FLAGS: Final = ("filter", "key", "name", "prefix", "service", "service-id", "state")
_FILTER_HEADERS: Final = (HIDDEN_HEADER.lower(), "x-consul-results-filtered-by-acls")
"""Consul's agents send only the second header."""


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


def _watch(args: Arguments) -> None:
    query = _build_query(args)
    client = create_client(args)._replace(purpose=read_purposes.WATCH, empty_results=None)
    with error_context("Error querying Consul agent"):
        client.get("/v1/agent/self")
    with contextlib.suppress(KeyboardInterrupt), subprocesses.raise_on_interrupt():
        for index, result in _watch_results(query, client, is_single=not args.positional):
            if not args.positional:
                print_json(json.loads(result))
                return
            _run_program(args, index, result)


def _watch_results(query: WatchQuery, client: Client, *, is_single: bool) -> Iterator[tuple[int, str]]:
    """Yield the index and the result, first immediately and then after each change.

    A failed request is reported and retried. A result that ACLs have emptied is skipped, or raises `CommandError` if `is_single`.
    """
    progress = WatchProgress(query, is_anonymous=not client.endpoint.token_source)
    backoff = Backoff(first_seconds=FIRST_RETRY_SECONDS, max_seconds=MAX_RETRY_SECONDS)
    has_warned = False
    while True:
        try:
            response = client.get(query.path, progress.params, accept=query.statuses)
            is_marked = not response.headers.isdisjoint(_FILTER_HEADERS)
            result = progress.record_response(response.status, response.index, response.body, is_marked=is_marked)
            if progress.rules_to_check:
                time.sleep(progress.record_permission(_may_read(client, progress.rules_to_check)))
        except (RequestError, ValueError) as error:
            progress.record_failure()
            pause = backoff.advance(random.Random())
            print(f"Watch (type: {query.type}) errored: {error}, retry in {pause:.0f}s", file=sys.stderr, flush=True)
            time.sleep(pause)
            continue
        backoff.reset()
        if progress.is_hidden and not has_warned:
            explanation = _explain_hidden(query, client.endpoint.token_source)
            if is_single:
                raise CommandError(f"Error! {explanation}")
            print(f"Warning: {explanation}", file=sys.stderr, flush=True)
        has_warned = progress.is_hidden
        if result is not None:
            yield response.index, result


def _may_read(client: Client, rules: list[ReadRule]) -> bool | None:
    """Return whether the token has all `rules`, or None if the agent rejects the question, as it does without ACLs."""
    queries = [{"Resource": rule.resource, "Segment": rule.name, "Access": "read"} for rule in rules]
    try:
        return all(result["Allow"] for result in client.post("/v1/internal/acl/authorize", queries).json())
    except StatusError as error:
        if error.status in (401, 403, 404, 405):
            return None
        raise


def _explain_hidden(query: WatchQuery, token_source: str | None) -> str:
    token = f"the token from {token_source}" if token_source else "the agent's acl.tokens.default, or else the anonymous token"
    return (
        f"The result of the {query.type} watch ({query.path}) is empty and may be filtered by ACLs. It uses {token}. "
        f"Pass a token that may read {query.describe_needed_rules()}."
    )


def _run_program(args: Arguments, index: int, result: str) -> None:
    """Run the command with the result on its stdin. Raise `CommandError` if it fails."""
    process: subprocess.Popen[bytes] | None = None
    is_interrupted = False

    def stop() -> None:
        nonlocal is_interrupted
        is_interrupted = True
        if process is not None:
            subprocesses.send_signal(process, signal.SIGTERM)

    variables = {INDEX_VARIABLE: str(index)}
    with subprocesses.call_on_interrupt(stop):
        process = subprocesses.start(args.positional, shell=args.flag("shell"), stdin=subprocess.PIPE, variables=variables)
        if is_interrupted:
            stop()
        # `communicate` ignores the error if the command does not read its stdin.
        process.communicate(result.encode(errors="surrogateescape"))
    if is_interrupted:
        raise KeyboardInterrupt
    if process.returncode:
        raise CommandError(f"Error executing handler: {subprocesses.describe_exit(process.returncode)}")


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
    ),
    "The handler receives the data as JSON on stdin, and its index in the CONSUL_INDEX environment variable. Without a "
    "handler, the command prints the current data and exits.",
    own_arguments=0,
    examples=("-type=service -service=web", "-type=key -key=app/port ./reload.sh"),
)
