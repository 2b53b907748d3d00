"""Replication with datacenters of Consul 1.9 to 1.16, which CI lacks: a stand-in sends recorded or hand-built messages."""

import io
from collections.abc import Iterator
from typing import Any, Final

import msgpack
import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.entries.from_consul import convert_configuration
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.leader.entry_changes import plan_changes
from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY, INTERNAL_MESH_CONFIGURATION, MeshConfiguration
from discovery.features.mesh.state import State as MeshState
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.records import RecordType, split_records
from discovery.model.rpc.requests import ConfigEntryRequest, DCSpecificRequest
from discovery.state.config_entries import without_indexes
from discovery.state.store import StateStore
from discovery.transport.rpc.client import RpcError
from discovery.transport.rpc.consul_servers import CALLS
from discovery.wire import archive, consul_forms, consul_intentions
from tests.features.migration.snapshot.archives import MESH
from tests.framework.agents import Agent, background
from tests.framework.consul import run_agent
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.schema import SCHEMA

from .messages import READ, call, change, pack, unpack

PERMISSIONS: Final = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
KINDS_OF_1_9: Final = [*consul_intentions.KINDS_OF_1_8, "service-intentions"]
KINDS_OF_1_16: Final = [*KINDS_OF_1_9, "mesh", "api-gateway", "jwt-provider", "sameness-group"]


# --- Consul in the primary datacenter ---


class NewerPrimary:
    """Server of Consul 1.16.4 with the entries of a recorded snapshot. `errors` are the texts with which methods fail."""

    def __init__(self) -> None:
        self.entries: list[tuple[str, Any]] = []
        self.meta: dict[str, Any] = {"Index": 65}
        self.errors: dict[str, str] = {}
        for record in split_records(archive.read_state(io.BytesIO(MESH.read_bytes()))):
            if record[0] == RecordType.CONFIG_ENTRY:
                values = consul_forms.open_blob(record[1:])
                if (kind := msgpack.unpackb(next(values))) != "bound-api-gateway":
                    self.entries.append((kind, msgpack.unpackb(next(values), raw=True)[b"Entry"]))

    async def send(self, name: str, request: Any) -> bytes:
        if name in self.errors:
            raise RpcError(self.errors[name])
        if name == "ConfigEntry.ListAll":
            listed = [entry for entry in self.entries if entry[0] in request["Kinds"]]
            return pack(pack(len(listed), *(part for entry in listed for part in entry), self.meta))
        return pack({**self.meta, "DataOrigin": "config", "Intentions": [{"SourceName": "shown", "DestinationName": "twice"}]})

    async def read(self, index: int = 0) -> MeshConfiguration:
        request = consul_forms.to_document(DCSpecificRequest(min_query_index=index))
        reply = await CALLS[INTERNAL_MESH_CONFIGURATION](self.send, request)
        return convert_configuration(consul_forms.to_record(reply, MeshConfiguration))


def copy(remote: MeshConfiguration) -> MeshState:
    """Return the state of a new secondary datacenter, and check that its next round has nothing to write."""
    store, plan = StateStore(SCHEMA), plan_changes(MeshConfiguration(), remote, "dc1")
    store.apply([command for group in plan for command in group])
    assert plan_changes(store.feature(MeshState).read_configuration().value, remote, "dc1") == []
    return store.feature(MeshState)


def test_all_our_kinds_are_requested_from_consul() -> None:
    assert sorted(consul_intentions.KINDS) == sorted(KINDS)


@pytest.mark.parametrize("errors", [{}, dict.fromkeys(("Intention.List", "Intention.Match"), "Connect must be enabled in order")])
async def test_copies_of_recorded_entries_equal_the_migrated_ones(errors: dict[str, str]) -> None:
    primary, migrated = NewerPrimary(), Conversion(io.BytesIO(MESH.read_bytes())).sections
    primary.errors = errors
    remote = await primary.read(index=60)
    state = copy(remote)
    assert remote.index == 65
    expected = {(entry["Kind"], entry["Name"]): without_indexes(entry) for entry in migrated["config_entries"]}
    expected = {key: entry for key, entry in expected.items() if key[0] != "exported-services"}
    for service in (
        each for key in expected if key[0] == "ingress-gateway" for each in expected[key]["Listeners"][0]["Services"]
    ):
        # The conversion of a snapshot keeps these zeros, which mean no limit.
        assert [service.pop(f"Max{name}") for name in ("Connections", "PendingRequests", "ConcurrentRequests")] == [0, 0, 0]
    for entry in state.list_entries("").value:
        assert without_indexes(entry) == expected.pop((entry["Kind"], entry["Name"]))
    assert expected == {}
    assert list(state.intentions.table.rows) == [row.id for row in migrated["intentions"]] != []


async def test_sources_of_other_namespaces_are_not_copied() -> None:
    primary = NewerPrimary()
    sources = [{"Name": "a", "Namespace": "default", "Action": "deny"}, {"Name": "b", "Namespace": "team", "Action": "allow"}]
    entry = {"Name": "db", "Sources": [{**source, "Type": "consul", "Precedence": 9} for source in sources]}
    primary.entries = [("service-intentions", entry)]
    assert [(row.source_name, row.action) for row in copy(await primary.read()).intentions.list_to("db")] == [("a", "deny")]


async def test_filtered_list_of_entries_is_not_copied() -> None:
    primary = NewerPrimary()
    primary.meta["ResultsFilteredByACLs"] = True
    with pytest.raises(RequestFailed, match="Consul hides entries"):
        await primary.read()


async def test_jwt_requirement_is_not_written_to_a_release_without_it() -> None:
    primary = NewerPrimary()
    primary.errors["ConfigEntry.List"] = "invalid config entry kind: jwt-provider"
    entry = {"Sources": [{"Name": "web", "Action": "allow"}], "JWT": {"Providers": [{"Name": "p"}]}}
    request = ConfigEntryRequest(op="upsert", kind="service-intentions", name="db", entry=entry)
    with pytest.raises(RequestFailed, match="may ignore JWT"):
        await CALLS[CONFIG_ENTRY_APPLY](primary.send, consul_forms.to_document(request))


# --- Consul in the secondary datacenter ---


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with storing_protections(), run_agent(Agent(tmp_path_factory.mktemp("primary"), "s", "-server", "-bootstrap")) as agent:
        assert change(agent, "proxy-defaults", pack({"Name": "global", "Config": {"protocol": "http"}})) is True
        yield agent


def list_sources(server: Agent, name: str, kinds: list[str], index: int = 0) -> tuple[int, dict[str, str]]:
    """Return the index of the list that a secondary datacenter copies, and the action of each source of a destination."""
    request = {**READ, "Kinds": kinds, "AllowStale": True, "MinQueryIndex": index, "MaxQueryTime": 10 * 10**9}
    _, *entries, meta = unpack(call(server, "ConfigEntry.ListAll", request))
    sources = [
        source for entry in entries[1::2] if isinstance(entry, dict) and entry["Name"] == name for source in entry["Sources"]
    ]
    return meta["Index"], {source["Name"]: source.get("Action", "permissions") for source in sources}


def test_new_secondary_finds_that_intentions_are_entries(server: Agent) -> None:
    assert change(server, "service-intentions", {"Name": "db", "Sources": [{"Name": "a", "Action": "deny"}]}) is True
    for pool in ("", "?wan=1"):
        [member] = server.http("GET", f"/v1/agent/members{pool}")
        assert [tag for tag in member["Tags"].items() if tag[0].startswith("ft_")] == [("ft_si", "1")]
    assert call(server, "Intention.List", READ)["DataOrigin"] == "config"
    table = call(server, "Intention.List", {**READ, "Legacy": True})
    index, sources = list_sources(server, "db", KINDS_OF_1_16)
    assert (table["Intentions"], table["Index"] <= index, sources) == ([], True, {"a": "deny"})
    assert [row["ID"] for row in call(server, "Intention.List", {**READ, "Legacy": False})["Intentions"]][-1:] == [""]


def test_intention_with_an_id_ends_the_wait_of_a_secondary(server: Agent) -> None:
    index, _ = list_sources(server, "old", KINDS_OF_1_16)
    with background() as pool:
        waiting = pool.submit(list_sources, server, "old", KINDS_OF_1_16, index)
        server.http("POST", "/v1/connect/intentions", {"SourceName": "a", "DestinationName": "old", "Action": "deny"})
    assert waiting.result()[0] > index
    assert waiting.result()[1] == {"a": "deny"}


def test_secondary_gets_denials_for_conditions_that_it_is_missing(server: Agent) -> None:
    assert change(server, "jwt-provider", {"Name": "p", "JSONWebKeySet": {"Remote": {"URI": "https://example.com/k"}}}) is True
    sources = [
        {"Name": "paths", "Permissions": PERMISSIONS},
        {"Name": "token", "Permissions": [{**PERMISSIONS[0], "JWT": {"Providers": [{"Name": "p"}]}}]},
        {"Name": "header", "Permissions": [{"Action": "allow", "HTTP": {"Header": [{"Name": "a", "Contains": "b"}]}}]},
        {"Name": "remote", "Peer": "far", "Action": "allow"},
    ]
    assert change(server, "service-intentions", {"Name": "api", "Sources": sources}) is True
    common = {"paths": "permissions", "header": "deny"}
    assert list_sources(server, "api", KINDS_OF_1_9)[1] == {**common, "token": "deny"}
    assert list_sources(server, "api", KINDS_OF_1_16)[1] == {**common, "token": "permissions", "remote": "allow"}
