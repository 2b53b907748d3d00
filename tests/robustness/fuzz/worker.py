"""Process that fuzzes targets with Atheris: `python -m tests.robustness.fuzz.worker DIRECTORY SECONDS SEED TARGET...`.

The targets run one after the other and share the time, which includes the start of this process. Every target has a directory in
DIRECTORY, with its generated inputs (`inputs`), its findings (`findings`) and the output of the fuzzer (`log`). The same seed
generates the same inputs, 0 stands for a random one.
"""

import contextlib
import hashlib
import io
import logging
import os
import sys
import time
import traceback
from pathlib import Path
from typing import Final

import atheris

from tests.robustness.fuzz.corpus import OPEN_FAULTS, read_cases
from tests.robustness.fuzz.target import TARGETS, Target, load

INSTRUMENTED: Final = [
    *("discovery.config", "discovery.dns.wire", "discovery.gossip", "discovery.http.connection", "discovery.http.fastpath"),
    *("discovery.raft.messages", "discovery.state", "discovery.transport.raft.frames", "discovery.wire", "dnslib", "hcl"),
    *("discovery.acl", "discovery.features.migration.snapshot", "discovery.syntax.filters", "discovery.features.sql.protocol"),
    *(
        "discovery.features.etcd.api.gateway",
        "discovery.features.etcd.files",
        "discovery.syntax.hcl",
        "discovery.transport.grpc",
        "discovery.wire.http2",
        "discovery.transport.rpc.batches",
    ),
]
"""Modules whose branches guide the fuzzer. It takes seconds to instrument all modules."""
TIMEOUT_SECONDS: Final = 10
"""Time for one input after which the fuzzer reports it. The machine may be busy, so this is much more than an input needs."""
MEMORY_MIB: Final = 2048
_STDOUT, _STDERR = 1, 2


class Findings:
    """Inputs for which a property does not hold, one for each place in the source that raised the exception.

    The fuzzer continues after a finding. A shorter input for the same place replaces the earlier one.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sizes: dict[str, int] = {}

    def ignore(self, error: Exception) -> None:
        self._sizes[_describe_place(error)] = 0

    def add(self, error: Exception, data: bytes) -> None:
        place = _describe_place(error)
        if len(data) >= self._sizes.get(place, sys.maxsize):
            return
        self._sizes[place] = len(data)
        name = hashlib.sha256(place.encode()).hexdigest()[:16]
        (self._directory / name).write_bytes(data)
        (self._directory / f"{name}.txt").write_text("".join(traceback.format_exception(error)), errors="replace")


def _describe_place(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} {frame.filename}:{frame.lineno}"


def fuzz(name: str, target: Target, directory: Path, seconds: int, seed: int) -> None:
    """Fuzz one target. Does not return: the fuzzer ends the process."""
    inputs, examples, found = directory / "inputs", directory / "examples", directory / "findings"
    for path in (inputs, examples, found):
        path.mkdir(parents=True, exist_ok=True)
    findings = Findings(found)
    cases = read_cases(name, target)
    for case, data in cases.items():
        if len(data) <= target.max_bytes:
            (examples / hashlib.sha256(data).hexdigest()).write_bytes(data)
        if f"{name}/{case}" in OPEN_FAULTS:
            try:
                target.check(data)
            except Exception as error:
                findings.ignore(error)
    # The first word is for targets without any, because the fuzzer does not accept an empty file.
    words = directory / "words"
    words.write_text("".join('"' + "".join(f"\\x{byte:02x}" for byte in word) + '"\n' for word in (b"\0\0\0\0", *target.words)))

    def check(data: bytes) -> None:
        try:
            target.check(data)
        except Exception as error:
            findings.add(error, data)

    with (directory / "log").open("wb") as log:
        os.dup2(log.fileno(), _STDOUT)
        os.dup2(log.fileno(), _STDERR)
    options = {
        "max_total_time": seconds,
        "seed": seed,
        "timeout": TIMEOUT_SECONDS,
        "rss_limit_mb": MEMORY_MIB,
        "max_len": target.max_bytes,
        "artifact_prefix": f"{found}/",
        "dict": words,
    }
    atheris.Setup(["fuzz", *(f"-{key}={value}" for key, value in options.items()), str(inputs), str(examples)], check)
    atheris.Fuzz()


def main() -> None:
    directory, deadline, seed, names = Path(sys.argv[1]), time.monotonic() + int(sys.argv[2]), int(sys.argv[3]), sys.argv[4:]
    logging.disable(logging.CRITICAL)
    # Atheris lists the instrumented modules on stderr.
    with contextlib.redirect_stderr(io.StringIO()), atheris.instrument_imports(include=INSTRUMENTED):
        targets = {name: load(name) for name in names or TARGETS}
    for position, (name, target) in enumerate(targets.items()):
        seconds = (deadline - time.monotonic()) / (len(targets) - position)
        child = os.fork()
        if not child:
            fuzz(name, target, directory / name, max(1, round(seconds)), seed)
        _, status = os.waitpid(child, 0)
        if status and not any((directory / name / "findings").iterdir()):
            # The fuzzer stores the input that ended it. Without one, something else did, and the target is not tested.
            sys.exit(
                f"the fuzzer of {name} ended with status {os.waitstatus_to_exitcode(status)}, see {directory / name / 'log'}"
            )


if __name__ == "__main__":
    main()
