"""The rules of docs/contributing/formats.md: changes since the previous release, and data of later ones."""

import json
import logging
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.msgpack import encode

from discovery.base.identifiers import ServerId
from discovery.base.release import RELEASE_TAG
from discovery.model import capabilities
from discovery.model import commands as c
from discovery.model.server_members import has_unsupported_release
from discovery.raft.messages import Entry, EntryKind, HardState
from discovery.replication.capability_gate import CapabilityGate
from discovery.replication.raft_node import open_storage
from discovery.state.store import StateStore
from discovery.storage.errors import UnsupportedFormat
from discovery.storage.files import LOG_FILE
from discovery.storage.log import LogStore
from tests.framework.samples.snapshots import HEADER, frame
from tests.framework.schema import SCHEMA, decode_block

from . import formats
from .releases import CURRENT, Release

UNREAD_FIELDS: dict[str, set[str]] = {}
"""Removed fields that the previous release has, but does not read."""


@pytest.fixture(scope="module")
def old(previous: Release) -> dict[str, Any]:
    return json.loads(subprocess.check_output([*previous.prefix, sys.executable, formats.__file__]))


@pytest.fixture(scope="module")
def new() -> dict[str, Any]:
    return formats.describe()


@pytest.mark.parametrize("kind", ["commands", "sections", "methods"])
def test_additions_belong_to_a_new_capability(kind: str, old: dict[str, Any], new: dict[str, Any]) -> None:
    assert old[kind].items() <= new[kind].items(), f"{kind} of the previous release were changed or removed"
    added = [capability for name, capability in SCHEMA.capabilities.items() if name not in old["capabilities"]]
    declared = {getattr(each, "__name__", each) for capability in added for each in getattr(capability, kind)}
    assert not new[kind].keys() - old[kind].keys() - declared, f"add these {kind} to a Capability that is not released"


def test_released_capabilities_are_still_announced(old: dict[str, Any]) -> None:
    """Servers of the previous release reject a feature while another server lacks its name."""
    never_required = {"rows"}
    assert set(old["capabilities"]) - never_required <= set(SCHEMA.encode_capabilities().split())


def test_fields_are_only_added_and_have_defaults(old: dict[str, Any], new: dict[str, Any]) -> None:
    assert old["structs"].keys() <= new["structs"].keys(), "translate renamed structs in `old`, so that they are still compared"
    for name in old["structs"]:
        before, after = old["structs"][name], new["structs"][name]
        removed = before.keys() - after.keys()
        assert removed == UNREAD_FIELDS.get(name, set()), f"fields of {name} were removed, renamed or moved"
        assert not [field for field in after if after[field] and not before.get(field)], f"fields of {name} need a default"


def test_only_disposable_capabilities_have_high_numbers(new: dict[str, Any]) -> None:
    for capability in SCHEMA.capabilities.values():
        numbers = [new["commands"][each.__name__] for each in capability.commands]
        numbers += [new["sections"][name] for name in capability.sections]
        assert all((c.FIRST_DISPOSABLE <= number < 255) == capability.disposable for number in numbers), capability.name


def test_only_releases_before_the_previous_one_are_unsupported(previous: Release) -> None:
    major, minor, _ = map(int, previous.version.split("."))
    assert has_unsupported_release({RELEASE_TAG: f"{major}.{minor - 1}.9"})
    for version in (previous.version, CURRENT.version, f"{major}.{minor + 10}.0", "", "x"):
        assert not has_unsupported_release({RELEASE_TAG: version}), version


def test_capability_names_fit_into_gossip_tags() -> None:
    assert len(SCHEMA.encode_capabilities().split()) == len(SCHEMA.capabilities.values())
    assert len(SCHEMA.encode_capabilities()) <= 200


def test_cached_check_for_reads_does_not_allow_a_write() -> None:
    capability, servers = capabilities.Capability("trial"), Mock(return_value=[])
    gate = CapabilityGate(set, peers=lambda: [ServerId("unseen")], servers=servers, is_leader=lambda: True)
    for _ in range(100):
        gate.require(capability._replace(disposable=True))
    assert servers.call_count < 10
    with pytest.raises(capabilities.CapabilityUnavailable, match="unseen"):
        gate.require(capability)


def test_unseen_peer_prevents_only_first_use_of_capability() -> None:
    store, capability = StateStore(SCHEMA), capabilities.Capability("trial")
    gate = CapabilityGate(
        lambda: store.used_capabilities, peers=lambda: [ServerId("unseen")], servers=list, is_leader=lambda: True
    )
    with pytest.raises(capabilities.CapabilityUnavailable, match="unseen"):
        gate.require(capability)
    store.used_capabilities.add(capability.name)
    gate.require(capability)


def test_later_fields_and_disposable_commands_are_skipped() -> None:
    store = StateStore(SCHEMA)
    block = decode_block(encode([[254, {"Later": 1}], [11, 5, "later"], [3, {"Node": "a", "Later": 1}]]))
    assert block[:2] == [c.Skipped(), c.ReapTombstones(5)]
    store.apply(block)
    assert store.index == 3


def test_later_fields_and_disposable_sections_are_skipped() -> None:
    chunks = [HEADER, frame(254, [{"Later": 1}]), frame(2, [{"Key": "a", "Later": 1}]), frame(255, {"rows": 2})]
    store = StateStore(SCHEMA)
    store.restore(chunks)
    assert store.kv.get("a").value


def test_log_with_later_command_is_refused_at_every_start(tmp_path: Path) -> None:
    log = LogStore(tmp_path / LOG_FILE)
    log.set_meta("features", b"trial")
    log.append([Entry(index=1, term=1, kind=EntryKind.COMMAND, data=encode([[127]]))], HardState(1))
    log.close()
    for _ in range(2):
        with pytest.raises(UnsupportedFormat, match="trial: command 127 is unknown; use the release that wrote it"):
            open_storage(SCHEMA, tmp_path, ServerId("a"), logging.getLogger(__name__))
