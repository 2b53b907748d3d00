"""Tests of reading files: order, formats and errors."""

import os
from pathlib import Path

import pytest

from discovery.config.load import Sources, load
from discovery.config.sources import read
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES
from tests.unit.config.helpers import BASE, load_fragments


def list_files(*paths: Path, format: str = "") -> tuple[list[str], list[str]]:
    """Return the names of the files that were read, and the warnings about skipped files."""
    skipped: list[str] = []
    found = [Path(text.name).name for text in read.read_files(paths, format, skipped)]
    return found, skipped


def read_error(*paths: Path, format: str = "") -> str:
    with pytest.raises(ConfigError) as caught:
        load(FEATURES, Sources(paths=paths, format=format))
    return str(caught.value)


def test_directory_is_read_in_bytewise_name_order(tmp_path: Path) -> None:
    for name in ("b.hcl", "10.hcl", "9.json", "a.json", "B.hcl", "é.hcl", "z.hcl"):
        (tmp_path / name).write_text("{}" if name.endswith("json") else "")
    assert list_files(tmp_path)[0] == ["10.hcl", "9.json", "B.hcl", "a.json", "b.hcl", "z.hcl", "é.hcl"]


def test_subdirectories_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "sub.hcl").mkdir()
    (tmp_path / "sub.hcl" / "inner.hcl").write_text("")
    (tmp_path / "a.hcl").write_text("")
    assert list_files(tmp_path) == (["a.hcl"], [])


def test_paths_are_read_in_the_given_order(tmp_path: Path) -> None:
    first, last = tmp_path / "z.hcl", tmp_path / "a.hcl"
    directory = tmp_path / "folder"
    directory.mkdir()
    for path in (first, last, directory / "m.hcl"):
        path.write_text("")
    assert list_files(first, directory, last)[0] == ["z.hcl", "m.hcl", "a.hcl"]


def test_symbolic_links_are_read(tmp_path: Path) -> None:
    (tmp_path / "target").write_text("")
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "link.hcl").symlink_to(tmp_path / "target")
    assert list_files(tmp_path / "folder")[0] == ["link.hcl"]


def test_files_with_other_extensions_are_skipped(tmp_path: Path) -> None:
    for name in ("a.hcl", "b.txt", "c", "d.hcl~"):
        (tmp_path / name).write_text("")
    expected = "skipping file {}, extension must be .hcl or .json, or config format must be set"
    assert list_files(tmp_path) == (["a.hcl"], [expected.format(tmp_path / name) for name in ("b.txt", "c", "d.hcl~")])


def test_named_file_with_another_extension_is_an_error(tmp_path: Path) -> None:
    (file := tmp_path / "acl.conf").write_text("acl { enabled = true }")
    expected = f"file {file} has unknown extension; must be .hcl or .json, or config format must be set"
    assert read_error(file) == read_error(tmp_path, file) == expected
    assert list_files(file, format="hcl") == (["acl.conf"], [])


def test_skipped_files_cause_warnings(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("")
    assert any("notes.txt" in warning for warning in load_fragments(BASE, paths=[tmp_path]).warnings)


def test_chosen_format_applies_to_all_files(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text('node_name = "a"')
    (tmp_path / "b.json").write_text('datacenter = "b"')
    options = load_fragments(BASE.replace('node_name = "n"', ""), paths=[tmp_path], format="hcl").options
    assert (options.node_name, options.datacenter) == ("a", "b")


def test_hcl_file_is_refused_in_json_format(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text('node_name = "a"')
    assert read_error(tmp_path, format="json") == f"failed to parse {tmp_path}/a.hcl: Expecting value ({tmp_path}/a.hcl:1:1)"


def test_unknown_format_is_refused(tmp_path: Path) -> None:
    assert read_error(tmp_path, format="yaml") == "config: -config-format must be either 'hcl' or 'json'"


@pytest.mark.parametrize("text", ["", " \n", "\n\n"])
@pytest.mark.parametrize("name", ["a.hcl", "a.json"])
def test_empty_file_changes_nothing(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert load_fragments(BASE, paths=[tmp_path]) == load_fragments(BASE)


def test_missing_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.hcl"
    assert read_error(path) == f"config: Open failed on {path}. open {path}: no such file or directory"


def test_broken_symbolic_link_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.hcl"
    path.symlink_to(tmp_path / "gone")
    assert read_error(tmp_path) == f"config: Open failed on {path}. open {path}: no such file or directory"


def test_path_below_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text("")
    path = tmp_path / "a.hcl" / "b.hcl"
    assert read_error(path) == f"config: Open failed on {path}. open {path}: not a directory"


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_unreadable_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.hcl"
    path.write_text("")
    path.chmod(0)
    assert read_error(path) == f"config: Open failed on {path}. open {path}: permission denied"


def test_read_failure_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "a.hcl"
    path.write_text("")

    def fail(self: Path) -> bytes:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "read_bytes", fail)
    assert read_error(path) == f"config: Open failed on {path}. open {path}: permission denied"


def test_errors_of_all_files_are_reported_together(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text("server = 1")
    (tmp_path / "b.hcl").write_text("=")
    (tmp_path / "c.hcl").write_text("serverr = true")
    message = read_error(tmp_path)
    assert [line for line in message.splitlines() if line.startswith("failed to parse")] == [
        f"failed to parse {tmp_path}/a.hcl: 1 error occurred:",
        f"failed to parse {tmp_path}/b.hcl: unexpected '=' ({tmp_path}/b.hcl:1:1)",
        f"failed to parse {tmp_path}/c.hcl: 1 error occurred:",
    ]


def test_deeply_nested_files_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    path.write_text('{"snapshot_agent": ' + '{"a": ' * 50_000 + "1" + "}" * 50_001)
    assert read_error(path) == f"failed to parse {path}: nested too deeply; expected at most 100 levels"
    path = tmp_path / "a.hcl"
    path.write_text("snapshot_agent " + "{ a " * 50_000 + "{}" + "}" * 50_000)
    assert read_error(path) == f"failed to parse {path}: nested too deeply; expected at most 100 levels"


def test_fragment_with_invalid_utf8_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^failed to parse flags-0\.hcl: byte 0x.. is not valid UTF-8"):
        load_fragments('node_name = "\udce9"')
