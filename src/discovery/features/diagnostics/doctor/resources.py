"""Checks of the disk, the logs, the memory and the limit for open files."""

import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from discovery.cli import write_probe
from discovery.config.sources.tree import ConfigError
from discovery.daemon.open_files import RECOMMENDED_LIMIT
from discovery.daemon.preflight import check_data_dir, find_unusable_paths, list_written_directories
from discovery.features.diagnostics.blocking_calls import has_finished, map_in_parallel, start_call
from discovery.replication.memory import EFFECTS
from discovery.state.growth import Watermark
from discovery.storage.disk import SpaceReserve
from discovery.syntax.byte_sizes import format_size

from .findings import Finding, Findings, Level, format_names
from .target import DISK_SECONDS, REPAIR_DISK, Target

_WRITES: Final = 20
_WRITE_BYTES: Final = 4096
_MAX_MEASUREMENT_SECONDS: Final = 2.0
_SLOW_FSYNC_MS: Final = 10.0
_LOW_SPACE_RESERVES: Final = 4
"""Multiple of a server's reserve below which the free space gets a warning."""
_HIGH_USAGE: Final = 0.8
_MEMORY_GAUGES: Final = (
    "runtime.memory_used_bytes",
    "runtime.memory_limit_bytes",
    "runtime.memory_pressure",
)
_ADD_MEMORY: Final = "Delete data, or add memory. Every server holds all data in memory."
_FREE_SPACE: Final = "Free disk space or enlarge the disk."


def check_disk(target: Target) -> Findings:
    for file, span in target.description.get("Stats", {}).get("earlier_clusters", {}).items():
        text = f"This server keeps the backups of an earlier cluster, which made backups for {span}. The last one is {file}."
        action = (
            'If data is missing, restore it with "discovery snapshot restore"; all writes since the backup will be lost. '
            "Otherwise, move this file and the older ones elsewhere, which ends this warning at the next backup."
        )
        yield Finding(Level.WARNING, text, action)
    search = start_call(target.find_data_dir)
    if not has_finished(search, DISK_SECONDS):
        yield Finding(Level.ERROR, "A disk on this machine is hung: a read in the data directory does not finish.", REPAIR_DISK)
        return
    directory = search.result()
    if hung := _find_hung_directories(target, directory):
        yield Finding(Level.ERROR, f"A disk on this machine is hung: writes in {format_names(hung)} do not finish.", REPAIR_DISK)
    elif problems := list(_check_paths(target)):
        yield from problems
    elif directory is None:
        yield Finding(Level.SKIPPED, "The agent's data directory on this machine is unknown.")
    else:
        try:
            yield from _check_directory(directory.absolute(), is_server=target.is_server)
        except OSError as error:
            action = "Run this command as the agent's user. That user needs a writable data_dir with free space."
            yield Finding(
                Level.ERROR if target.options else Level.SKIPPED, f"Cannot write to {directory}: {error.strerror}.", action
            )
    if any(gauge["Value"] for gauge in target.read_gauges("raft.disk_low")):
        yield Finding(Level.ERROR, "The server rejects writes because its disk is almost full.", _FREE_SPACE)


def _find_hung_directories(target: Target, data_dir: Path | None) -> list[str]:
    paths = {each.path for each in list_written_directories(target.options)} if target.options else set()
    if data_dir:
        # The Raft directory may be on a separate disk.
        paths |= {data_dir, data_dir / "raft"} if target.is_server else {data_dir}
    return [str(path) for path, is_hung in zip(paths, map_in_parallel(_is_hung, paths), strict=True) if is_hung]


def _is_hung(directory: Path) -> bool:
    """Try a write in a child process, because a process cannot exit while one of its threads writes to a frozen disk.

    The child gets none of our streams, or a reader of the report would wait for the child. Later steps report failed writes.
    """
    # The single binary supports no other interpreter options.
    command = [sys.executable, "-P", "-m", write_probe.__name__, str(directory)]
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    is_hung = not has_finished(start_call(child.wait), DISK_SECONDS)
    child.kill()
    return is_hung


def _check_paths(target: Target) -> Findings:
    if target.config is None:
        return
    unusable = list(find_unusable_paths(target.config))
    for text in unusable:
        yield Finding(Level.ERROR, f"{text}.", "Run this command as the agent's user, and make that user the owner of this path.")
    if not unusable and not target.config_error:
        try:
            check_data_dir(target.features, target.config)
        except ConfigError as error:
            yield Finding(Level.ERROR, str(error), "The agent cannot start with this data_dir.")


def _check_directory(directory: Path, *, is_server: bool) -> Findings:
    # The agent creates a missing directory at its first start.
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    usage = shutil.disk_usage(existing)
    reserve = SpaceReserve().compute_bytes(usage.total)
    if usage.free < reserve * _LOW_SPACE_RESERVES:
        level = Level.ERROR if usage.free < reserve else Level.WARNING
        yield Finding(level, f"{directory} has only {usage.free >> 20} MiB free.", _FREE_SPACE)
    fsync_ms = _measure_fsync_ms(existing)
    text = f"A write with fsync in {directory} takes {fsync_ms:.1f} ms"
    if is_server and fsync_ms > _SLOW_FSYNC_MS:
        action = "Move data_dir to a dedicated SSD, because every write waits for it."
        yield Finding(Level.WARNING, f"{text}, expected at most {_SLOW_FSYNC_MS:.0f} ms.", action)
    else:
        yield Finding(Level.OK, f"{text}.")


def _measure_fsync_ms(directory: Path) -> float:
    """Return the median time of a small durable write. Raise `OSError`."""
    seconds: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        while len(seconds) < _WRITES and sum(seconds) < _MAX_MEASUREMENT_SECONDS:
            start = time.monotonic()
            file.write(os.urandom(_WRITE_BYTES))
            os.fsync(file.fileno())
            seconds.append(time.monotonic() - start)
    return statistics.median(seconds) * 1000


def check_logs(target: Target) -> Findings:
    if dropped := target.description.get("Stats", {}).get("logs", {}).get("dropped_lines"):
        action = "If the number grows, check the disk that holds log_file, syslog, and the process that reads the agent's output."
        yield Finding(Level.WARNING, f"The agent has dropped {dropped} log lines since it started.", action, is_failure=True)
    elif target.description:
        yield Finding(Level.OK, "The agent reports no dropped log lines.")


def check_memory(target: Target) -> Findings:
    yield from _check_requests(target)
    used, limit, pressure = (sum(gauge["Value"] for gauge in target.read_gauges(name)) for name in _MEMORY_GAUGES)
    text = f"The agent uses {used / 2**20:.0f} of {limit / 2**20:.0f} MiB of memory."
    if not limit:
        yield Finding(Level.SKIPPED, "The agent does not report its memory limit.")
    elif pressure:
        consumers = sorted(target.read_gauges("runtime.memory_consumer_bytes"), key=lambda gauge: -gauge["Value"])
        largest = ", ".join(f"{gauge['Labels']['consumer']} ({format_size(int(gauge['Value']))})" for gauge in consumers)
        effect = EFFECTS[int(pressure)]
        level = Level.WARNING if pressure == 1 else Level.ERROR
        yield Finding(level, f"{effect[0].upper()}{effect[1:]}. {text} Largest consumers: {largest}.", _ADD_MEMORY)
    elif used * 100 >= limit * Watermark.FIRST:
        yield Finding(Level.WARNING, text, _ADD_MEMORY)
    else:
        yield Finding(Level.OK, text)


def _check_requests(target: Target) -> Findings:
    if rejected := target.description.get("Stats", {}).get("rejected_requests"):
        token = f" with the token {rejected['token']}" if rejected["token"] else ""
        caller = f"{rejected['client'] or 'the socket file'}{token}, for {rejected['endpoint']}"
        text = (
            f"The agent was short of {rejected['resource']} {rejected['seconds_ago']} s ago, and rejected requests of {caller}."
        )
        limit = "limits.max_memory" if rejected["resource"] == "memory" else "the limit for open files (systemd: LimitNOFILE)"
        yield Finding(Level.WARNING, text, f"Make that client keep fewer requests open, or raise {limit}.", is_failure=True)


def check_descriptors(target: Target) -> Findings:
    runtime = target.description.get("Stats", {}).get("runtime", {})
    used = int(runtime.get("open_files", 0))
    if "max_open_files" in runtime:
        limit = int(runtime["max_open_files"])
        text = f"The agent can open {limit} files" + (f" and has {used} open." if used else ".")
    else:
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        text = f"An agent started from this shell can open {limit} files."
    if limit < RECOMMENDED_LIMIT or used > limit * _HIGH_USAGE:
        needed = max(RECOMMENDED_LIMIT, 2 * used)
        yield Finding(
            Level.WARNING, text, f"Raise the hard limit to {needed} or more (systemd: LimitNOFILE) and restart the agent."
        )
    else:
        yield Finding(Level.OK, text)
