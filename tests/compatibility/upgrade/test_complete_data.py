"""Recordings with every kind of data: one that this release writes now, and that of the previous release."""

import json
from pathlib import Path

import pytest

from discovery.features.mesh.entries.kinds import KINDS
from discovery.state.snapshot import read_rows
from discovery.wire.archive import read_state
from tests.framework.features.ranges import SETTLE_SECONDS
from tests.framework.plugins.tiers import split_cases
from tests.framework.schema import SCHEMA

from . import complete_data
from .releases import BACKUP, COMPLETE, CURRENT, DATA_DIR, RESPONSES, Release, unpack_data_dirs


@pytest.fixture(scope="module")
def current_recording(tmp_path_factory: pytest.TempPathFactory) -> Path:
    work = tmp_path_factory.mktemp("work")
    complete_data.record(CURRENT, work, work / "recording")
    return work / "recording"


@pytest.fixture
def recorded(request: pytest.FixtureRequest) -> tuple[Release, Path]:
    """Return a release, and the directory of its recording."""
    if request.param == "previous":
        return request.getfixturevalue("previous"), COMPLETE
    return CURRENT, request.getfixturevalue("current_recording")


def test_recording_has_every_section_and_kind_of_entry(current_recording: Path) -> None:
    with (current_recording / BACKUP.name).open("rb") as file:
        batches = list(read_rows(SCHEMA, read_state(file)))
    missing = {name for name, _ in SCHEMA.sections.values()} - {name for name, _ in batches}
    assert missing == complete_data.WITHOUT_SAMPLE.keys(), "write a row of each section in complete_data.py"
    kinds = {row["Kind"] for name, rows in batches if name == "config_entries" for row in rows}
    assert kinds == KINDS.keys(), "write an entry of each kind in complete_data.py"


# `complete_data.record` has already restarted the current release on its own data.
@pytest.mark.parametrize("recorded", split_cases(short=["previous"], long=["current"]), indirect=True)
def test_data_directories_survive_upgrade_and_rollback(recorded: tuple[Release, Path], tmp_path: Path) -> None:
    writer, recording = recorded
    unpack_data_dirs(recording / DATA_DIR.name, tmp_path)
    for release in dict.fromkeys((CURRENT, writer)):
        with complete_data.run_servers(release, tmp_path, recording) as cluster:
            complete_data.verify(cluster.servers[0], json.loads((recording / RESPONSES.name).read_text()))


@pytest.mark.parametrize("recorded", split_cases(short=["previous"], long=["current"]), indirect=True)
def test_backup_is_restored_into_new_cluster(recorded: tuple[Release, Path], tmp_path: Path) -> None:
    _, recording = recorded
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        server = cluster.servers[0]
        server.http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes(), timeout=SETTLE_SECONDS)
        complete_data.verify(server, json.loads((recording / RESPONSES.name).read_text()), local=False)
