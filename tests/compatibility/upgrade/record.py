"""Recording of the data that a release writes (`scripts/support/record-release`).

Without arguments, replace the files in `previous/` by those of `PREVIOUS_COMMIT`. With a commit, a name and optionally a Python
that can run that commit, replace the recording of one server and one client in `earlier/NAME`.
"""

import itertools
import json
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from tests.framework.agents import Agent, BackEnd, use_back_end
from tests.framework.waiting import until
from tests.release import PREVIOUS_COMMIT

from . import complete_data, judged_writes, odd_data, sample_data, stored_formats
from .releases import (
    BACKUP,
    COMPLETE,
    DATA_DIR,
    EARLIER,
    FILES,
    FORMATS,
    FREQUENT_SNAPSHOTS,
    MORE_RESPONSES,
    ODD_CASES,
    RESPONSES,
    VERSION,
    Release,
    build_release,
    save_data_dirs,
    stop,
    wait_for_snapshot,
)

_numbers = itertools.count(1)
_RECOVERY_TOKEN = "7a3e9b12-5c4d-4f80-a6b1-2d8f0c7e5a94"


class _RecordingBackEnd(BackEnd):
    """Processes at addresses that no test uses, because an agent contacts the peers that its data directory names."""

    def create_address(self) -> str:
        return f"127.15.0.{next(_numbers)}"


def record_data(release: Release, work: Path, recording: Path, python: str = sys.executable) -> None:
    """Let the wheel write the data directories of a server and a client, with objects in a snapshot and in the log."""
    first, server = sample_data.create_server(work, FREQUENT_SNAPSHOTS), sample_data.create_server(work)
    client = sample_data.create_client(server)
    agents, responses = (first, server, client), {}
    for agent in agents:
        agent.prefix, agent.program = release.prefix, [python, "-m", "discovery"]
    sample_data.adapt_flags(release.version, *agents)
    try:
        if FREQUENT_SNAPSHOTS in first.flags:
            responses = sample_data.write(_start(first), "in-snapshot")
            wait_for_snapshot(first)
            stop(first)
        responses |= sample_data.write(_start(server), "in-log")
        more = _write_client(_start(client))
        accepted = [name for name, case in odd_data.CASES.items() if _try_write(server, *case.write)]
        more |= _write_judged(server) | {case.read: sample_data.read(server, case.read) for case in odd_data.CASES.values()}
        (recording / BACKUP.name).write_bytes(server.exchange("GET", "/v1/snapshot")[2])
        # The client would otherwise leave, which removes its services from the catalog.
        stop(server)
        stop(client)
    finally:
        for agent in agents:
            agent.kill()
    (recording / RESPONSES.name).write_text(json.dumps(responses, indent=2) + "\n")
    (recording / MORE_RESPONSES.name).write_text(json.dumps(more, separators=(",", ":")) + "\n")
    (recording / ODD_CASES.name).write_text(json.dumps({name: name in accepted for name in odd_data.CASES}, indent=2) + "\n")
    save_data_dirs(recording / DATA_DIR.name, server, client)
    (recording / FORMATS.name).write_bytes(subprocess.check_output([*release.prefix, python, stored_formats.__file__]))


def _start(agent: Agent) -> Agent:
    """Start an agent without `Agent.ready`, which needs the log lines of recent releases."""
    agent.start()
    until(lambda: agent.http("GET", f"/v1/health/node/{agent.name}"), f"{agent.name} to be in the catalog")
    return agent


def _write_client(client: Agent) -> dict[str, Any]:
    service = {"Name": "on-client", "Port": 83, "Tags": ["a"], "Meta": {"a": "b"}, "Check": {"TTL": "876000h"}}
    client.http("PUT", "/v1/agent/service/register", service)
    client.http("PUT", "/v1/agent/check/warn/service:on-client?note=stored")
    client.http("PUT", "/v1/agent/check/register", {"Name": "of-client", "TTL": "876000h"})
    client.http("PUT", "/v1/agent/check/pass/of-client")
    client.http("PUT", "/v1/agent/service/maintenance/on-client?enable=true&reason=stored")
    has_token = client.status_of("PUT", "/v1/agent/token/agent_recovery", {"Token": _RECOVERY_TOKEN})[0] == 200
    for each in odd_data.LOCAL_SERVICES:
        if client.status_of("PUT", "/v1/agent/service/register", each)[0] == 200:
            until(partial(_has_port, client, each["Port"]), "the sync")
    paths = ("agent/service/on-client", f"agent/checks?token={_RECOVERY_TOKEN if has_token else ''}", odd_data.LOCAL_READ)
    return {path: sample_data.read(client, path) for path in paths}


def _has_port(client: Agent, port: object) -> bool:
    return [each["ServicePort"] for each in client.http("GET", f"/v1/{odd_data.LOCAL_READ}")] == [port]


def _try_write(server: Agent, method: str, path: str, body: object) -> bool:
    return server.status_of(method, f"/v1/{path}", body)[0] == 200


def _write_judged(server: Agent) -> dict[str, Any]:
    """Send writes that the release may reject. Before 0.5.0, they reach the log even then."""
    for each in judged_writes.list_writes("judged"):
        _try_write(server, each.method, each.path, each.body)
    paths = [*(f"config/{kind}/judged" for kind in judged_writes.KINDS), "connect/intentions", "catalog/node/judged"]
    return {path: sample_data.read(server, path) for path in paths}


def keep_samples(release: Release) -> None:
    """Move the existing data to `earlier/`, or delete it if `release` wrote it too."""
    version = VERSION.read_text().strip()
    VERSION.unlink()
    if version == release.version:
        shutil.rmtree(FILES)
    else:
        FILES.rename(EARLIER / version)


def record_previous(work: Path) -> None:
    release = build_release(PREVIOUS_COMMIT)
    if "dev" in release.version:
        sys.exit(f"{release.version} is not a release. Set PREVIOUS_COMMIT in tests/release/__init__.py to a release's commit.")
    keep_samples(release)
    FILES.mkdir()
    VERSION.write_text(f"{release.version}\n")
    record_data(release, work, FILES)
    complete_data.record(release, work, COMPLETE)


def record_earlier(work: Path, commit: str, name: str, python: str = sys.executable) -> None:
    (EARLIER / name).mkdir(exist_ok=True)
    record_data(build_release(commit), work, EARLIER / name, python)


def main(*arguments: str) -> None:
    with tempfile.TemporaryDirectory() as directory, use_back_end(_RecordingBackEnd()):
        if arguments:
            record_earlier(Path(directory), *arguments)
        else:
            record_previous(Path(directory))


if __name__ == "__main__":
    main(*sys.argv[1:])
