"""What the owner of a service may change by defining it again: its tags, but neither an override nor a maintenance mode."""

import asyncio
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.errors import NoServers
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import Connect
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedNodeServiceList, NodeServiceList
from discovery.syntax.duration import Duration
from tests.framework.plugins.tiers import split_examples
from tests.unit.local.helpers import Catalog, create_local_state, create_syncer, run_ready_tasks, simulate

CHECK = CheckSpec(ttl=Duration.from_seconds(100_000))
WEB = ServiceSpec(name="web", tags=["v1"], enable_tag_override=True, check=CHECK)
FULL_SYNC_SECONDS = 121
SIDECAR = "web-sidecar-proxy"


class Agent:
    """Agent that can restart. Its services come from files, or from the API."""

    def __init__(self, directory: Path, catalog: Catalog, *, uses_files: bool) -> None:
        self.directory, self.catalog, self.uses_files = directory, catalog, uses_files

    def start(self, *services: ServiceSpec) -> None:
        self.local = create_local_state(self.catalog, data_dir=self.directory)
        self.local.start(services if self.uses_files else [], [])
        self.syncer = create_syncer(self.local, self.catalog)
        self.syncer.start()

    async def stop(self) -> None:
        await self.syncer.stop()
        await self.local.close()

    def define(self, spec: ServiceSpec) -> None:
        if self.uses_files:
            self.local.reload_definitions([spec], [])
            self.syncer.request_full_sync(stagger=False)
        else:
            self.local.add_service(spec, replace_existing_checks=True)


def set_outage(catalog: Catalog, is_away: bool) -> None:
    catalog.refuse = lambda method, request: NoServers() if is_away else None


@split_examples(short=20, long=60)
@given(st.booleans(), st.lists(st.sampled_from(["tags", "port", "same", "restart", "edit", "override", "outage"]), max_size=8))
@example(True, ["tags"])
@example(True, ["override", "edit"])
@example(False, ["outage", "tags", "restart"])
@example(True, ["override", "outage", "restart", "port"])
@example(False, ["override", "restart", "same"])
def test_latest_change_of_tags_counts(uses_files: bool, steps: list[str]) -> None:
    async def scenario(agent: Agent) -> None:
        catalog, spec, expected, is_away = agent.catalog, WEB, WEB.tags, False
        agent.start(spec)
        agent.define(spec)
        await run_ready_tasks()
        for number, step in enumerate(steps):
            if step in ("tags", "edit"):
                expected = [f"owner{number}"]
                spec = replace(spec, tags=expected)
            elif step == "port":
                spec = replace(spec, port=number + 1)
            elif step == "outage":
                set_outage(catalog, is_away := not is_away)
                await asyncio.sleep(FULL_SYNC_SECONDS)
            elif step == "override" and not is_away:
                expected = [f"other{number}"]
                catalog.services["web"] = replace(catalog.services["web"], tags=expected, enable_tag_override=False)
            if step in ("restart", "edit"):
                await agent.stop()
                agent.start(spec)
            if step in ("tags", "port", "same") or (step == "edit" and not uses_files):
                agent.define(spec)
            await run_ready_tasks()
        set_outage(catalog, False)
        await asyncio.sleep(2 * FULL_SYNC_SECONDS)
        await agent.stop()
        assert catalog.services["web"].tags == agent.local.services()["web"].tags == expected

    with tempfile.TemporaryDirectory() as directory:
        simulate(scenario(Agent(Path(directory), Catalog(), uses_files=uses_files)))


@pytest.mark.parametrize("uses_files", [True, False])
def test_adopted_tags_survive_a_leave(tmp_path: Path, uses_files: bool) -> None:
    async def scenario() -> None:
        agent = Agent(tmp_path, catalog := Catalog(), uses_files=uses_files)
        agent.start(WEB)
        agent.define(WEB)
        await run_ready_tasks()
        catalog.services["web"] = replace(catalog.services["web"], tags=["other"])
        await asyncio.sleep(FULL_SYNC_SECONDS)
        await agent.stop()
        catalog.services.clear()
        agent.start(WEB)
        await run_ready_tasks()
        await agent.stop()
        assert catalog.services["web"].tags == ["other"]

    simulate(scenario())


@pytest.mark.parametrize(("was_allowed", "expected"), [(True, ["other"]), (False, ["v1"])])
def test_agent_without_data_adopts_only_allowed_override(tmp_path: Path, was_allowed: bool, expected: list[str]) -> None:
    async def scenario() -> None:
        catalog = Catalog()
        for name, spec in (("lost", replace(WEB, tags=["other"], enable_tag_override=was_allowed)), ("new", WEB)):
            agent = Agent(tmp_path / name, catalog, uses_files=True)
            agent.start(spec)
            await run_ready_tasks()
            await agent.stop()
        assert catalog.services["web"].tags == expected

    simulate(scenario())


class LaggingCatalog(Catalog):
    """Catalog that answers stale reads of services with `outdated`, if that is set."""

    outdated: NodeServiceList | None = None

    async def call(self, method: str, request: Any) -> Any:
        if method == methods.CATALOG_NODE_SERVICE_LIST and request.allow_stale and self.outdated is not None:
            return IndexedNodeServiceList(node_services=self.outdated)
        return await super().call(method, request)


def test_lagging_follower_does_not_revert_tags(tmp_path: Path) -> None:
    async def scenario() -> None:
        agent = Agent(tmp_path, catalog := LaggingCatalog(), uses_files=False)
        agent.start()
        agent.define(WEB)
        await run_ready_tasks()
        catalog.outdated = NodeServiceList(catalog.node, list(catalog.services.values()))
        agent.define(replace(WEB, tags=["v2"], port=2))
        await asyncio.sleep(FULL_SYNC_SECONDS)
        await agent.stop()
        assert catalog.services["web"].tags == ["v2"]

    simulate(scenario())


definitions = st.builds(
    ServiceSpec,
    name=st.sampled_from(["web", "WEB"]),
    port=st.integers(1, 2),
    check=st.sampled_from([None, CHECK]),
    connect=st.sampled_from([None, Connect(sidecar_service={"check": {"ttl": "1h"}})]),
)


@split_examples(short=20, long=60)
@given(st.lists(st.tuples(st.sampled_from(["register", "replace", "reload", "restart"]), definitions), max_size=5))
@example([("replace", WEB)])
def test_no_definition_ends_maintenance(steps: list[tuple[str, ServiceSpec]]) -> None:
    async def scenario(agent: Agent) -> None:
        agent.start(WEB)
        agent.local.set_service_maintenance("web", True, "")
        agent.local.set_node_maintenance(True, "")
        for step, spec in steps:
            if step == "restart":
                await agent.stop()
                agent.start(spec)
            elif step == "reload":
                agent.define(spec)
            else:
                agent.local.add_service(spec, replace_existing_checks=step == "replace")
            await run_ready_tasks()
            assert {"_service_maintenance:web", "_node_maintenance"} <= agent.catalog.checks.keys() & agent.local.checks().keys()
        await agent.stop()

    with tempfile.TemporaryDirectory() as directory:
        simulate(scenario(Agent(Path(directory), Catalog(), uses_files=True)))


def test_sidecar_that_outlives_its_parent_stays_in_maintenance(tmp_path: Path) -> None:
    async def scenario() -> None:
        agent = Agent(tmp_path, Catalog(), uses_files=True)
        agent.start(replace(WEB, port=1, connect=Connect(sidecar_service={"check": {"ttl": "1h"}})))
        agent.local.set_service_maintenance(SIDECAR, True, "")
        agent.define(ServiceSpec(name=SIDECAR))
        await agent.stop()
        assert set(agent.local.checks()) == {f"_service_maintenance:{SIDECAR}"}

    simulate(scenario())
