"""Results of a watch, read in the foreground or by a thread that merges bursts."""

import math
import random
import sys
import threading
import time
from collections.abc import Iterator
from itertools import batched
from typing import Final, NamedTuple

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.base.backoff import Backoff
from discovery.cli.errors import CommandError
from discovery.model.watches import (
    FIRST_RETRY_SECONDS,
    HIDDEN_HEADER,
    MAX_RETRY_SECONDS,
    ReadRule,
    WatchProgress,
    WatchQuery,
    replace_undelivered,
)

_FILTER_HEADERS: Final = (HIDDEN_HEADER.lower(), "x-consul-results-filtered-by-acls")
"""Consul's agents send only the second header."""
_MAX_RULES: Final = 64
"""Number of permissions that Consul checks in one request."""
_WAIT: Final = "60s"
_TIMEOUT_SECONDS: Final = 90.0


class Reading(NamedTuple):
    """Outcome of one request. `result` is empty unless it has changed, and `problem` says why it may be out of date."""

    result_index: int = 0
    result: str = ""
    problem: str = ""


def read_results(query: WatchQuery, client: Client, *, is_single: bool = False, for_file: bool = False) -> Iterator[Reading]:
    """Yield the outcome of each request. The first one returns immediately, and the others wait for a change.

    A failed request is reported and retried. A result that ACLs have emptied is skipped, or raises `CommandError` if `is_single`.
    """
    progress = WatchProgress(query, is_anonymous=not client.endpoint.token_source, guards_all_items=for_file)
    backoff = Backoff(first_seconds=FIRST_RETRY_SECONDS, max_seconds=MAX_RETRY_SECONDS)
    defaults = {}
    if for_file:
        # A connection that has silently died would otherwise freeze the file.
        client = client._replace(timeout_seconds=_TIMEOUT_SECONDS)
        defaults = {"wait": _WAIT}
    has_warned = False
    while True:
        try:
            response = client.get(query.path, defaults | progress.params, accept=query.statuses)
            is_marked = not response.headers.isdisjoint(_FILTER_HEADERS)
            result = progress.record_response(response.status, response.index, response.body, is_marked=is_marked)
            if progress.rules_to_check:
                time.sleep(progress.record_permission(_may_read(client, progress.rules_to_check)))
        except (RequestError, ValueError) as error:
            progress.record_failure()
            pause = backoff.advance(random.Random())
            print(f"Watch (type: {query.type}) errored: {error}, retry in {pause:.0f}s", file=sys.stderr, flush=True)
            yield Reading(problem=f"The query fails: {error}")
            time.sleep(pause)
            continue
        backoff.reset()
        problem = _explain_hidden(query, client.endpoint.token_source, for_file=for_file) if progress.is_hidden else ""
        if problem and not has_warned:
            if is_single:
                raise CommandError(f"Error! {problem}")
            print(f"Warning: {problem}", file=sys.stderr, flush=True)
        has_warned = progress.is_hidden
        yield Reading(response.index, result or "", problem)


def _may_read(client: Client, rules: list[ReadRule]) -> bool | None:
    """Return whether the token has all `rules`, or None if the agent rejects the question, as it does without ACLs."""
    queries = [{"Resource": rule.resource, "Segment": rule.name, "Access": "read"} for rule in rules]
    replies = (client.post("/v1/internal/acl/authorize", part).json() for part in batched(queries, _MAX_RULES, strict=False))
    try:
        return all(result["Allow"] for reply in replies for result in reply)
    except StatusError as error:
        if error.status in (401, 403, 404, 405):
            return None
        raise


def _explain_hidden(query: WatchQuery, token_source: str | None, *, for_file: bool) -> str:
    token = f"the token from {token_source}" if token_source else "the agent's acl.tokens.default, or else the anonymous token"
    return (
        f"The result of the {query.type} watch ({query.path}) is {'empty or incomplete' if for_file else 'empty'} "
        f"and may be filtered by ACLs. It uses {token}. Pass a token that may read {query.describe_needed_rules()}."
    )


class Wait(NamedTuple):
    """A burst of changes ends after `quiet_seconds` without a change, or `max_seconds` after its first change."""

    quiet_seconds: float
    max_seconds: float


class LatestResult:
    """Thread that consumes `readings` and stores the latest result, so that a burst of changes yields only one."""

    def __init__(self, type_name: str, readings: Iterator[Reading], wait: Wait) -> None:
        self._type = type_name
        self._wait = wait
        self._changed = threading.Condition()
        self._pending: Reading | None = None
        self._due_at = math.inf
        # The first result does not wait.
        self._burst_ends_at = -math.inf
        self.problem = ""
        """Reason why the latest result may be out of date."""
        self._thread = threading.Thread(target=self._run, args=(readings,), daemon=True)
        self._thread.start()

    def _run(self, readings: Iterator[Reading]) -> None:
        for reading in readings:
            with self._changed:
                self.problem = reading.problem
                if reading.result:
                    self._store(reading)
                self._changed.notify()

    def _store(self, reading: Reading) -> None:
        if self._pending:
            reading = reading._replace(result=replace_undelivered(self._type, self._pending.result, reading.result))
        self._pending = reading
        now = time.monotonic()
        self._burst_ends_at = min(self._burst_ends_at, now + self._wait.max_seconds)
        self._due_at = min(self._burst_ends_at, now + self._wait.quiet_seconds)

    def take(self, seconds: float) -> Reading | None:
        """Return the result of a finished burst, or None after at most `seconds`. Raise `CommandError` if the thread has died."""
        with self._changed:
            self._changed.wait(max(0, min(seconds, self._due_at - time.monotonic())))
            if not self._thread.is_alive():
                raise CommandError("Error! The watch has stopped reading. Check that -http-addr is the address of an agent.")
            if time.monotonic() < self._due_at:
                return None
            reading = self._pending
            self._pending = None
            self._due_at = self._burst_ends_at = math.inf
            return reading
