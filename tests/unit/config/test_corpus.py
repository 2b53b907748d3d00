"""Tests with configuration files as operators write them.

Each file in `corpus/good` has a file with the expected options and warnings, each file in `corpus/broken` one with the expected
message. `FILE` stands for the path of the file.
"""

import json
import re
from pathlib import Path

import msgspec
import pytest

from discovery.config.load import LoadedConfig, Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES

from .helpers import by_key

CORPUS = Path(__file__).parent / "corpus"
VALID_FILES = sorted(path for path in (CORPUS / "good").iterdir() if not path.name.endswith(".expected.json"))
INVALID_FILES = sorted(path for path in (CORPUS / "broken").iterdir() if path.suffix != ".txt")


def load_file(path: Path) -> LoadedConfig:
    return load(FEATURES, Sources(paths=(path,)))


@pytest.mark.parametrize("path", VALID_FILES, ids=lambda path: path.name)
def test_valid_file_yields_expected_options_and_warnings(path: Path) -> None:
    expected = json.loads(path.with_name(f"{path.name}.expected.json").read_text())
    found = load_file(path)
    options = by_key(found.options)
    assert json.loads(msgspec.json.encode({key: options[key] for key in expected["options"]})) == expected["options"]
    # The name of this machine may be invalid in DNS.
    warnings = [warning.replace(str(path), "FILE") for warning in found.warnings if not warning.startswith("Node name")]
    assert warnings == expected["warnings"]


@pytest.mark.parametrize("path", INVALID_FILES, ids=lambda path: path.name)
def test_invalid_file_yields_expected_message(path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load_file(path)
    expected = path.with_name(f"{path.name}.txt").read_text()
    assert str(caught.value).replace(str(path), "FILE").rstrip("\n") + "\n" == expected


@pytest.mark.parametrize("path", INVALID_FILES, ids=lambda path: path.name)
def test_messages_contain_file_line_and_column(path: Path) -> None:
    message = path.with_name(f"{path.name}.txt").read_text()
    places = re.findall(r"FILE:(\d+):(\d+)", message)
    assert places
    lines = path.read_bytes().decode(errors="replace").split("\n")
    for line, column in places:
        assert 1 <= int(column) <= len(lines[int(line) - 1]) + 1


def test_corpus_has_enough_files() -> None:
    assert len(VALID_FILES) >= 30
    assert len(INVALID_FILES) >= 70
