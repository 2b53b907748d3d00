"""Tests that features have the parts that they declare, and that mypy sees all of them."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features import FEATURES
from discovery.model.feature import Feature, Schema
from discovery.state.features import import_state
from discovery.state.store import StateStore
from tests.framework.paths import SOURCE

OPTIONAL = {"agent": "prepare|check_directories", "validation": "adjust|complete|validate|find_warnings"}


def list_entry_points(feature: Feature) -> Iterator[str]:
    required = {
        "rpc.install": feature.methods or feature.starts_on_server,
        "rpc.install_key_reads": feature.key_reads,
        "state.State": feature.commands or feature.sections,
        "http.ROUTES": feature.paths,
        "http.PAGES": feature.home,
        "agent.run": feature.is_enabled,
        "client.run": feature.client_tag,
        "local_files": feature.has_external_data,
    }
    yield from (name for name, is_declared in required.items() if is_declared)
    directory = SOURCE / "features" / feature.name
    for part, names in OPTIONAL.items():
        for path in filter(Path.exists, [directory / f"{part}.py", directory / part / "__init__.py"]):
            yield from (f"{part}.{name}" for name in re.findall(rf"^(?:async )?def ({names})\(", path.read_text(), re.MULTILINE))


def test_every_entry_point_of_a_feature_is_type_checked() -> None:
    listed = set(re.findall(r"[\w.]+", Path(__file__).with_name("feature_parts.py").read_text()))
    expected = {f"{feature.name}_{name}" for feature in FEATURES for name in list_entry_points(feature)}
    assert not expected - listed, "add these entry points to feature_parts.py"


@pytest.mark.parametrize("feature", [each for each in FEATURES if each.commands], ids=lambda each: each.name)
def test_each_command_of_a_feature_has_one_handler(feature: Feature) -> None:
    handlers = StateStore(Schema(FEATURES)).feature(import_state(feature)).handlers()
    assert sorted((command for command, _ in handlers), key=str) == sorted(feature.commands, key=str)
