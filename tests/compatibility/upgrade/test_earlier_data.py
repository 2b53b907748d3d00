"""Recordings of three servers with all kinds of data, from the releases before the previous one."""

import json
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.features.ranges import SETTLE_SECONDS
from tests.framework.plugins.tiers import split_cases

from . import complete_data
from .earlier_responses import compare
from .releases import BACKUP, COMPLETE, CURRENT, DATA_DIR, EARLIER, RESPONSES, unpack_data_dirs

RECORDINGS = sorted(EARLIER.glob(f"*/{COMPLETE.name}"))


def verify(server: Agent, recording: Path, *, local: bool) -> None:
    complete_data.verify(server, json.loads((recording / RESPONSES.name).read_text()), local=local, compare=compare)


# The oldest one has logs that must be converted, and those of ranges.
@pytest.mark.parametrize("recording", split_cases(short=RECORDINGS[:1], long=RECORDINGS[1:]), ids=lambda each: each.parent.name)
def test_data_directories_with_all_kinds_of_data_are_loaded(tmp_path: Path, recording: Path) -> None:
    unpack_data_dirs(recording / DATA_DIR.name, tmp_path)
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        verify(cluster.servers[0], recording, local=True)


@pytest.mark.long
@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda each: each.parent.name)
def test_backup_with_all_kinds_of_data_is_restored(tmp_path: Path, recording: Path) -> None:
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        server = cluster.servers[0]
        server.http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes(), timeout=SETTLE_SECONDS)
        verify(server, recording, local=False)
