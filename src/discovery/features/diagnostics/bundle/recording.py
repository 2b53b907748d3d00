"""Collection of the files of a bundle. A source that fails or hangs does not affect the others."""

import json
import math
import platform
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from datetime import UTC, datetime
from functools import partial
from typing import Final

from discovery import __version__
from discovery.api_client.client import Params, RequestError
from discovery.api_client.errors import EndpointError
from discovery.base.redaction import HIDDEN, Redactor
from discovery.cli.output import format_json
from discovery.config.secrets import is_secret_name
from discovery.features.diagnostics.doctor.examine import examine
from discovery.features.diagnostics.doctor.target import Target

CAPTURES: Final = ("doctor", "agent", "host", "members", "raft", "metrics", "logs", "pprof")

_DOCUMENTS: Final[tuple[tuple[str, str, str, Params], ...]] = (
    ("agent", "agent.json", "/v1/agent/self", {}),
    ("host", "host.json", "/v1/agent/host", {}),
    ("members", "members.json", "/v1/agent/members", {}),
    ("members", "members-wan.json", "/v1/agent/members", {"wan": "1"}),
    ("raft", "raft.json", "/v1/operator/raft/configuration", {"stale": True}),
    ("raft", "autopilot.json", "/v1/operator/autopilot/health", {}),
)
"""Value of `-capture`, file, path and parameters."""
_LOGS: Final = "logs.json"
_MAX_LOG_LINES: Final = 100_000
_MAX_PROFILE_SECONDS: Final = 30
_FREE_TEXT_NAME: Final = re.compile(
    r"(services|checks|watches|entries|caconfig|meta|statsdtags|args|command|script|handler|output|stderr|body|payload|notes)$",
    re.IGNORECASE,
)
_PROGRAM_MESSAGE: Final = re.compile(r"\b(handler|script|command)\b")
"""Log messages about the operator's scripts, whose errors quote their output."""
_URL: Final = re.compile(r"(https?://)(?:[^/\s\"]*@)?([^/?\s\"']*)([^\s\"]*)")
_QUERY_VALUE: Final = re.compile(r"([?&][\w-]+=)[^&\s\"]+")


def scrub(value: object, redact: Redactor) -> object:
    """Return a copy of a JSON document without secrets.

    The agent hides the secrets that it knows. A bundle leaves the organization, so it also omits the free text in which operators
    put passwords that no pattern can find, such as the arguments of a script.
    """
    if isinstance(value, dict):
        if "error" in value and _PROGRAM_MESSAGE.search(str(value.get("@message"))):
            value = {**value, "error": HIDDEN}
        return {name: _scrub_field(name, item, redact) for name, item in value.items()}
    if isinstance(value, list):
        return [scrub(item, redact) for item in value]
    if isinstance(value, str):
        text = _URL.sub(lambda url: url[1] + url[2] + (f"/{HIDDEN}" if url[3] else ""), redact(value))
        return _QUERY_VALUE.sub(rf"\1{HIDDEN}", text)
    return value


def _scrub_field(name: str, value: object, redact: Redactor) -> object:
    # Statistics are numbers and states, with names such as `checks` and `encrypted`.
    if name == "Stats" or not value or isinstance(value, int | float):
        return value
    return HIDDEN if is_secret_name(name) or _FREE_TEXT_NAME.search(name) else scrub(value, redact)


class Recording:
    """Files of a bundle, each collected by its own thread."""

    def __init__(self, target: Target, captures: Collection[str], seconds: float, interval_seconds: float) -> None:
        self._target = target
        self._captures = captures
        self._seconds = seconds
        self._interval_seconds = interval_seconds
        self._start = datetime.now(UTC)
        self._end = time.monotonic() + seconds
        self._threads: dict[str, threading.Thread] = {}
        self._contents: dict[str, object] = {}
        self._errors: dict[str, str] = {}

    def start(self) -> None:
        """Start the threads. Defer interrupts meanwhile: one inside `Thread.start` can turn into a `RuntimeError`."""
        sources: list[tuple[str, str, Callable[[str], None]]] = [
            ("logs", _LOGS, self._record_logs),
            ("metrics", "metrics.json", self._record_metrics),
            ("pprof", "stacks.txt", partial(self._record_profile, "goroutine", 0)),
            (
                "pprof",
                "profile.prof",
                partial(self._record_profile, "profile", min(math.ceil(self._seconds), _MAX_PROFILE_SECONDS)),
            ),
            ("doctor", "doctor.json", self._record_findings),
            *((capture, file, partial(self._record_document, path, params)) for capture, file, path, params in _DOCUMENTS),
        ]
        for capture, file, record in sources:
            if capture in self._captures:
                # The log stream never ends, and an interrupted command must not wait for any thread.
                self._threads[file] = threading.Thread(target=self._run_source, args=(record, file), daemon=True)
                self._threads[file].start()

    def wait(self) -> None:
        """Wait until the duration has passed, or all sources have ended."""
        for file, thread in self._threads.items():
            # Python handles a signal that arrives just before a wait only after that wait, so each one is short.
            while thread.is_alive() and (file != _LOGS or time.monotonic() < self._end):
                thread.join(0.1)

    def list_errors(self) -> dict[str, str]:
        """Return why files are missing or incomplete, by their names."""
        unfinished = {file: "no result before the end of the recording" for file in self._threads if file not in self._contents}
        return unfinished | self._errors

    def encode_files(self) -> dict[str, bytes]:
        """Return the files so far, without secrets."""
        index = {
            "Version": __version__,
            "Platform": platform.platform(),
            "Start": self._start.isoformat(),
            "End": datetime.now(UTC).isoformat(),
            "Errors": self.list_errors(),
        }
        return {file: self._encode(content) for file, content in {"index.json": index, **self._contents}.items()}

    def _encode(self, content: object) -> bytes:
        if isinstance(content, bytes):
            return content
        document = list(content) if isinstance(content, deque) else content
        return format_json(scrub(document, self._target.redact), indent=2).encode(errors="replace")

    def _run_source(self, record: Callable[[str], None], file: str) -> None:
        try:
            record(file)
        except (RequestError, EndpointError, OSError, ValueError) as error:
            self._errors[file] = self._target.redact(str(error))

    def _record_findings(self, file: str) -> None:
        self._contents[file] = examine(self._target)

    def _record_document(self, path: str, params: Params, file: str) -> None:
        # Autopilot describes an unhealthy cluster with status 429.
        self._contents[file] = self._target.client.get(path, params, accept=(200, 429)).json()

    def _record_metrics(self, file: str) -> None:
        samples = [self._target.client.get("/v1/agent/metrics").json()]
        self._contents[file] = samples
        while (remaining := self._end - time.monotonic()) > 0:
            time.sleep(min(remaining, self._interval_seconds))
            samples.append(self._target.client.get("/v1/agent/metrics").json())

    def _record_logs(self, file: str) -> None:
        client = self._target.client._replace(timeout_seconds=None)
        lines: deque[object] = deque(maxlen=_MAX_LOG_LINES)
        with client.stream("/v1/agent/monitor", {"loglevel": "debug", "logjson": "true"}) as stream:
            self._contents[file] = lines
            for line in stream:
                lines.append(json.loads(line))
        raise RequestError("the agent closed the log stream")

    def _record_profile(self, name: str, seconds: int, file: str) -> None:
        """Store a profile, which contains names of functions but no data. With 0 seconds, store the current state as text."""
        client = self._target.client
        client = client._replace(timeout_seconds=(client.timeout_seconds or 0) + seconds)
        response = client.get(f"/debug/pprof/{name}", {"seconds": seconds} if seconds else {"debug": 1}, accept=(200, 401, 404))
        if response.status != 200:
            raise RequestError("profiles are disabled; set enable_debug = true and reload the agent")
        self._contents[file] = response.body
