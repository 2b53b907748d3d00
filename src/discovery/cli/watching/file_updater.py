"""`watch -output`: runs the handler, the check and the notification, and repeats whichever has failed."""

import hashlib
import math
import random
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NoReturn

from discovery.api_client.client import Client
from discovery.base.backoff import Backoff
from discovery.cli import subprocesses
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.model.watches import INDEX_VARIABLE, MAX_RETRY_SECONDS, WatchQuery, is_empty

from .output_file import OutputFile, open_output
from .report import Report
from .results import LatestResult, Reading, Wait, read_results

_WAKE_SECONDS: Final = 5.0
_EDITED: Final = "Another process has changed or deleted it. Restart the watch to rewrite it."


class FileUpdater:
    """Loop that keeps one file up to date. Creating it raises `CommandError` if the file cannot be written."""

    def __init__(self, args: Arguments, query: WatchQuery, client: Client, wait: Wait) -> None:
        # This also restores the old file after a kill, even if the agent is down.
        with open_output(args.text("output")):
            pass
        self._args = args
        self._source = f"{args.text('datacenter')} {query.path} {sorted(query.params.items())}"
        self._has_ordered_indexes = query.type != "event"
        self._latest = LatestResult(query.type, read_results(query, client, for_file=True), wait)
        self._report = Report(client, args.text("output"), args.duration("timeout").seconds) if args.flag("report") else None
        self._unwritten: Reading | None = None
        self._has_result = False
        self._problem = ""
        self._digest: bytes | None = None

    def run(self) -> NoReturn:
        backoff = Backoff(first_seconds=1.0, max_seconds=MAX_RETRY_SECONDS)
        # A notification from before a restart is due even without a result.
        retry_at = 0.0
        while True:
            if reading := self._latest.take(min(_WAKE_SECONDS, retry_at - time.monotonic())):
                self._unwritten = reading
            if reading or time.monotonic() >= retry_at:
                # An earlier change still needs its notification, even if this one fails.
                errors = list(dict.fromkeys(filter(None, (self._attempt(self._write), self._attempt(self._notify)))))
                self._problem = f"The update fails: {'; '.join(errors)}" if errors else ""
                pause = backoff.advance(random.Random()) if errors else math.inf
                retry_at = time.monotonic() + pause
                for error in errors:
                    print(f"Error updating {self._args.text('output')}: {error}, retry in {pause:.0f}s", file=sys.stderr)
                if not errors:
                    backoff.reset()
                    # This is not the handler's output if `-check` or `-then` reformats the file.
                    self._digest = self._hash_file()
            elif retry_at == math.inf:
                # The file is not rewritten, because an operator may have edited it in an emergency.
                self._problem = "" if self._hash_file() == self._digest else _EDITED
            self._has_result = self._has_result or reading is not None
            self._send_report()

    def _attempt(self, step: Callable[[OutputFile], None]) -> str:
        """Run a step, and return its error or an empty text."""
        try:
            with open_output(self._args.text("output")) as file:
                step(file)
        except CommandError as error:
            return str(error)
        return ""

    def _write(self, file: OutputFile) -> None:
        if self._unwritten is None:
            return
        index, result, _ = self._unwritten
        if self._has_ordered_indexes:
            file.check_index(self._source, index, is_empty=is_empty(result))
        content = self._run("the handler", self._args.positional, self._unwritten)
        file.install(content, partial(self._run_flag, "check"))
        self._unwritten = None

    def _notify(self, file: OutputFile) -> None:
        file.notify(partial(self._run_flag, "then"))

    def _run_flag(self, flag: str) -> None:
        if self._args.text(flag):
            self._run(f"-{flag}", [self._args.text(flag)])

    def _run(self, name: str, command: Sequence[str], reading: Reading | None = None) -> bytes:
        """Run the handler with `reading` and return its output, or run another command. Raise `CommandError` if it fails."""
        self._send_report()
        timeout = self._args.duration("timeout")
        try:
            code, output = subprocesses.run(
                command,
                shell=self._args.flag("shell") or reading is None,
                text=reading.result if reading else "",
                variables={INDEX_VARIABLE: str(reading.result_index)} if reading else {},
                stdout=subprocess.PIPE if reading else None,
                timeout_seconds=timeout.seconds,
            )
        except subprocess.TimeoutExpired:
            raise CommandError(f"{name} was killed after {timeout} (see -timeout)") from None
        if code:
            raise CommandError(f"{name} ended with {subprocesses.describe_exit(code)}")
        return output

    def _hash_file(self) -> bytes | None:
        """Return the file's digest for `-report`, or None without that flag or a readable file."""
        if not self._report:
            return None
        try:
            with open(self._args.text("output"), "rb") as file:
                return hashlib.file_digest(file, "sha256").digest()
        except OSError:
            return None

    def _send_report(self) -> None:
        problem = self._latest.problem or self._problem
        if self._report and (problem or self._has_result):
            self._report.send(problem)
