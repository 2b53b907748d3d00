"""What each release has stored opens in this one: the directories of a server and of a client, and a backup.

`scripts/support/record-release` wrote the files. No test here runs an old release.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.daemon.identity import DataDirectory
from tests.framework.agents import Agent
from tests.framework.paths import ROOT
from tests.framework.waiting import until

from . import odd_data, sample_data, stored_formats
from .earlier_responses import compare
from .releases import BACKUP, DATA_DIR, EARLIER, FILES, FORMATS, MORE_RESPONSES, ODD_CASES, RESPONSES, VERSION, unpack_data_dirs

RECORDINGS = [*sorted(EARLIER.iterdir()), FILES]
each_recording = pytest.mark.parametrize("recording", RECORDINGS, ids=lambda directory: directory.name)

UNREAD_FIELDS: set[str] = set()
"""Fields that an earlier release has stored, and whose loss changes nothing."""


@pytest.fixture
def client(both_back_ends: None, server: Agent) -> Iterator[Agent]:
    agent = sample_data.create_client(server)
    yield agent
    agent.kill()
    server.kill()


def load(recording: Path, file: Path) -> Any:
    return json.loads((recording / file.name).read_text())


def list_intentions(response: Any) -> list[Any]:
    fields = ("ID", "LegacyID", "Name", "SourceName", "DestinationName", "Action", "Permissions")
    return [[each.get(field) for field in fields] for each in (response["Sources"] if "Sources" in response else response)]


def compare_intentions(found: Any, expected: Any, *, is_partial: bool) -> None:
    """Compare without the indexes, which releases derive differently. In 0.1.0, each API showed only its own intentions."""
    before, after = list_intentions(expected), list_intentions(found)
    assert [each for each in after if each in before or not is_partial] == before


def verify(agent: Agent, recording: Path, file: Path, *, local: bool) -> None:
    """Assert that `agent` returns the responses in `file`. `local`: also those about its own services."""
    for path, expected in load(recording, file).items():
        if path != odd_data.LOCAL_READ and (local or not path.startswith("agent/")):
            found = sample_data.read(agent, path)
            if recording.name == "0.1.0" and path.startswith("agent/service/"):
                # This hash is not stored, and that release computed it differently.
                expected["ContentHash"] = found["ContentHash"]
            if path == "connect/intentions" or path.startswith("config/service-intentions/"):
                compare_intentions(found, expected, is_partial=recording.name == "0.1.0")
            else:
                compare(found, expected, path)


def delete_odd_data(agent: Agent, recording: Path) -> None:
    """Assert that each object that the release has accepted can be deleted."""
    for name, is_accepted in load(recording, ODD_CASES).items():
        if is_accepted:
            case = odd_data.CASES[name]
            method, path, body = case.delete
            before = sample_data.read(agent, case.read)
            agent.http(method, f"/v1/{path}", body)
            assert sample_data.read(agent, case.read) != before, name


@each_recording
def test_directories_of_server_and_client_are_loaded(server: Agent, client: Agent, recording: Path) -> None:
    unpack_data_dirs(recording / DATA_DIR.name, server.data_dir.parent)
    node_ids = [(agent.data_dir / "node-id").read_text() for agent in (server, client)]
    sample_data.adapt_flags(recording.name, server, client)
    verify(server.start().ready(), recording, RESPONSES, local=True)
    verify(server, recording, MORE_RESPONSES, local=False)

    if load(recording, ODD_CASES)["key with two slashes"]:
        assert (server.get("app//db"), server.get("app/db")) == (b"mine", b"other")

    client.start().ready()
    assert [agent.http("GET", "/v1/agent/self")["Config"]["NodeID"] for agent in (server, client)] == node_ids
    # Of two services whose IDs differ only in case, the one that the catalog had keeps its ID.
    [served] = load(recording, MORE_RESPONSES)[odd_data.LOCAL_READ]
    jobs = {key: each["Port"] for key, each in client.http("GET", "/v1/agent/services").items() if each["Service"] == "job"}
    assert jobs[served["ServiceID"]] == served["ServicePort"]
    verify(client, recording, MORE_RESPONSES, local=True)

    delete_odd_data(client, recording)
    for service_id in jobs:
        client.http("PUT", f"/v1/agent/service/deregister/{service_id}")
    until(lambda: sample_data.read(client, odd_data.LOCAL_READ) == [], "the deregistration")


@each_recording
@pytest.mark.usefixtures("both_back_ends")
def test_backup_is_restored(server: Agent, recording: Path) -> None:
    sample_data.adapt_flags(recording.name, server)
    server.start().ready().http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes())
    for file in (RESPONSES, MORE_RESPONSES):
        verify(server, recording, file, local=False)
    delete_odd_data(server, recording)


@each_recording
def test_no_stored_command_section_or_field_is_removed(recording: Path) -> None:
    assert stored_formats.list_removed(load(recording, FORMATS), stored_formats.describe_imported()) <= UNREAD_FIELDS


def test_removed_field_is_found_in_a_renamed_struct() -> None:
    old = {"": {"command 1": ["Old"], "section 2": []}, "Old": {"0": ["Old"], "1": []}}
    assert stored_formats.list_removed(old, {"": {"command 1": ["New"]}, "New": {"0": ["New"]}}) == {".section 2", "New.1"}


def test_each_recording_is_listed_as_a_release() -> None:
    page = (ROOT / "docs/contributing/formats.md").read_text()
    names = [*(each.name for each in EARLIER.iterdir()), VERSION.read_text().strip()]
    assert [name for name in names if name not in page] == []


def test_previous_release_has_recorded_each_odd_case() -> None:
    assert load(FILES, ODD_CASES).keys() == odd_data.CASES.keys(), "run scripts/support/record-release"


@pytest.mark.parametrize(("found", "expected"), [("", "1\n"), ("1\n", "1\n"), ("2\n", "2\n")])
def test_directory_of_next_release_is_accepted_and_keeps_its_version(tmp_path: Path, found: str, expected: str) -> None:
    (file := tmp_path / "format-version").write_text(found)
    directory = DataDirectory(tmp_path)
    directory.acquire()
    directory.release()
    assert file.read_text() == expected
