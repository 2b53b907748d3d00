"""`service-intentions` entries and intentions are two views of the same rules. Source: Consul's documentation of the kind."""

from typing import Any

import pytest

from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.mesh.state import State as MeshState
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import LeaderHarness, StoreHarness, config_entry, intention, uuid

KIND = "service-intentions"
PERMISSIONS = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
DENY_WEB = {"Name": "web", "Action": "deny"}
ALLOW_ALL = {"Name": "*", "Action": "allow"}


@pytest.fixture
def harness() -> StoreHarness:
    return LeaderHarness()


def entry(*sources: Any, **fields: Any) -> ConfigEntryChange:
    return config_entry(KIND, "db", Sources=list(sources), **fields)


def read_entry(harness: StoreHarness) -> Any:
    return harness.store.config_entries.get(KIND, "db").value


def allows(harness: StoreHarness, source: str) -> bool | None:
    return harness.store.feature(MeshState).intentions.allows(("default", source), ("default", "db"))


def test_entry_decides_connections_by_precedence(harness: StoreHarness) -> None:
    harness.apply(entry(ALLOW_ALL, DENY_WEB))
    assert [(source["Name"], source["Precedence"]) for source in read_entry(harness)["Sources"]] == [("web", 9), ("*", 8)]
    assert (allows(harness, "web"), allows(harness, "api")) == (False, True)
    assert harness.store.feature(MeshState).intentions.list_all().index == harness.store.index


def test_source_of_a_peer_does_not_match_local_services(harness: StoreHarness) -> None:
    assert harness.apply(entry({**ALLOW_ALL, "Peer": "other"})) is True
    assert allows(harness, "web") is None
    assert harness.store.feature(MeshState).intentions.match("source", [("default", "web")]).value == [[]]


def test_entry_shows_and_replaces_intentions_with_ids(harness: StoreHarness) -> None:
    harness.apply(intention(1, "api", "db"))
    assert read_entry(harness)["Sources"][0]["LegacyID"] == uuid(1)
    assert harness.apply(entry(DENY_WEB, op="upsert-cas", cas=0)) is False
    assert harness.apply(entry(DENY_WEB, op="upsert-cas", cas=read_entry(harness)["ModifyIndex"])) is True
    assert [found.source_name for found in harness.store.feature(MeshState).intentions.list_all().value] == ["web"]
    assert "duplicate intention" in harness.expect_error(intention(2, "web", "db"))


def test_deleted_intention_changes_the_index_of_its_entry(harness: StoreHarness) -> None:
    harness.apply(intention(1, "api", "db"))
    harness.apply(intention(2, "web", "db"))
    index = read_entry(harness)["ModifyIndex"]
    harness.apply(intention(1, "api", "db", op="delete"))
    assert harness.apply(entry(op="delete-cas", cas=index)) is False
    assert harness.apply(entry(op="delete-cas", cas=read_entry(harness)["ModifyIndex"])) is True
    assert (read_entry(harness), allows(harness, "web")) == (None, None)


def test_changes_by_name_keep_the_other_sources(harness: StoreHarness) -> None:
    harness.apply(entry(DENY_WEB, Meta={"a": "b"}))
    harness.apply(intention(0, "api", "db", op="upsert", id=""))
    assert (allows(harness, "web"), allows(harness, "api"), read_entry(harness)["Meta"]) == (False, True, {"a": "b"})
    for source in ("web", "api", "missing"):
        assert harness.apply(intention(0, source, "db", op="delete", id="")) == ""
    assert read_entry(harness) is None


def test_permissions_need_http_and_deny_whole_connections(harness: StoreHarness) -> None:
    harness.apply(intention(1, "web", "db"))
    change = entry({"Name": "web", "Permissions": PERMISSIONS}, ALLOW_ALL)
    assert "incompatible with L7" in harness.expect_error(change)
    assert (allows(harness, "web"), allows(harness, "api")) == (True, None)
    harness.apply(config_entry("service-defaults", "db", Protocol="http"))
    assert harness.apply(change) is True
    assert allows(harness, "web") is False
    assert "incompatible with L7" in harness.expect_error(config_entry("service-defaults", "db", op="delete"))


def test_jwt_provider_must_exist_while_intentions_use_it(harness: StoreHarness) -> None:
    change = entry(ALLOW_ALL, JWT={"Providers": [{"Name": "idp"}]})
    # The leader accepts JWT only in an entry that already has it.
    harness.store.apply([change])
    assert "jwt-provider" in harness.expect_error(change)
    harness.apply(config_entry("jwt-provider", "idp"))
    assert harness.apply(change) is True
    assert "jwt-provider" in harness.expect_error(config_entry("jwt-provider", "idp", op="delete"))


@pytest.mark.parametrize("source", [5, {"Name": 5}, {"Name": "a", "Permissions": [1]}])
def test_malformed_source_is_refused(harness: StoreHarness, source: object) -> None:
    StoreHarness(harness.store).expect_error(entry(source))
    assert read_entry(harness) is None


def test_source_with_a_partial_wildcard_is_refused(harness: StoreHarness) -> None:
    harness.expect_error(entry({"Name": "web-*", "Action": "allow"}))
    assert read_entry(harness) is None


def test_snapshot_restores_both_views_of_intentions(harness: StoreHarness) -> None:
    harness.apply(entry(DENY_WEB))
    harness.apply(intention(1, "api", "db"))
    copy = StateStore(SCHEMA)
    copy.restore(harness.store.capture().chunks())
    assert len(copy.feature(MeshState).intentions.list_all().value) == 2
    assert copy.feature(MeshState).intentions.list_all() == harness.store.feature(MeshState).intentions.list_all()
    assert copy.feature(MeshState).list_entries(KIND) == harness.store.feature(MeshState).list_entries(KIND)
