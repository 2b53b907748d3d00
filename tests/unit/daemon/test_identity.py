"""Node ID and lock of the data directory."""

from pathlib import Path

import pytest

from discovery.daemon import identity
from discovery.daemon.identity import DataDirectory, IdentityError, create_volatile_node_id

ID = "5ce9b7a2-5d9c-4b0a-9c3f-0b1c2d3e4f50"


@pytest.fixture
def directory(tmp_path: Path) -> DataDirectory:
    data_directory = DataDirectory(tmp_path / "data")
    data_directory.acquire()
    return data_directory


def test_node_id_is_created_once_and_stored(directory: DataDirectory) -> None:
    first = directory.load_node_id("")
    assert directory.load_node_id("") == first
    assert (directory.path / "node-id").read_text() == first


def test_configured_node_id_is_stored_in_lower_case(directory: DataDirectory) -> None:
    assert directory.load_node_id(ID.upper()) == ID
    assert directory.load_node_id("") == ID


def test_data_directory_of_another_node_is_refused(directory: DataDirectory) -> None:
    stored = directory.load_node_id("")
    with pytest.raises(IdentityError, match=f"belongs to node {stored}, not to the configured node_id {ID}"):
        directory.load_node_id(ID)


@pytest.mark.parametrize("bad", ["x", ID[:-1], ID[:-1] + "g", ID + "0"])
def test_invalid_node_ids_are_refused(directory: DataDirectory, bad: str) -> None:
    with pytest.raises(IdentityError, match="specified NodeID is invalid"):
        directory.load_node_id(bad)
    with pytest.raises(IdentityError, match="specified NodeID is invalid"):
        create_volatile_node_id(bad)


def test_corrupt_node_id_file_is_named_in_error(directory: DataDirectory) -> None:
    (directory.path / "node-id").write_text("nonsense")
    with pytest.raises(IdentityError, match="node-id is corrupt"):
        directory.load_node_id("")


def test_data_directory_is_locked_until_first_agent_releases_it(directory: DataDirectory) -> None:
    second = DataDirectory(directory.path)
    with pytest.raises(IdentityError, match="in use by another running agent"):
        second.acquire()
    directory.release()
    second.acquire()
    second.release()


def test_unusable_data_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(IdentityError, match="can't be used"):
        DataDirectory(tmp_path / "file" / "data").acquire()


def test_host_node_id_is_shared_by_agents_of_one_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine_id_file = tmp_path / "machine-id"
    monkeypatch.setattr(identity, "_MACHINE_ID", machine_id_file)
    directories = [DataDirectory(tmp_path / str(number)) for number in range(3)]
    for directory in directories:
        directory.acquire()
    assert directories[0].load_node_id("", derive_from_host=True)
    machine_id_file.write_text("0123456789abcdef\n")
    first = directories[1].load_node_id("", derive_from_host=True)
    assert first == directories[2].load_node_id("", derive_from_host=True) != directories[0].load_node_id("")
    assert "0123456789abcdef" not in first.replace("-", "")
