"""Overrides of weight and tags, compared with a model through generated lives of an instance."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, NoServers, NotFound
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.overrides import OVERRIDE_KEY, ServiceOverride, get_override_text
from discovery.model.records import Connect, Weights
from discovery.syntax.duration import Duration
from discovery.validation.services import MAX_META_PAIRS, validate_metadata
from tests.framework.plugins.tiers import split_examples
from tests.unit.local.helpers import Catalog, create_local_state, create_syncer, run_ready_tasks, simulate

CHECK = CheckSpec(ttl=Duration.from_seconds(100_000))
SIDECAR = Connect(sidecar_service={"check": {"ttl": "100000s"}})
WEB = ServiceSpec(name="web", port=80, tags=["v1", "live"], weights=Weights(100, 10), check=CHECK, connect=SIDECAR)
FULL_SYNC_SECONDS = 121
CHANGES = {
    "weight": ServiceOverride(weight=5),
    "add": ServiceOverride(add_tags=["a b"]),
    "undo-add": ServiceOverride(remove_tags=["A B"]),
    "remove": ServiceOverride(remove_tags=["LIVE"]),
    "reset": ServiceOverride(reset=True),
}
EVENTS = ("same", "new-tags", "restart", "sync", "outage", "deregister", "catalog")


class Machine:
    def __init__(self, directory, *, uses_files):
        self.directory, self.uses_files, self.catalog = directory, uses_files, Catalog()

    def start(self, *services):
        self.local = create_local_state(self.catalog, data_dir=self.directory)
        self.local.start(services if self.uses_files else [], [])
        self.syncer = create_syncer(self.local, self.catalog)
        self.syncer.start()

    async def restart(self, *services):
        await self.stop()
        self.start(*services)

    async def stop(self):
        await self.syncer.stop()
        await self.local.close()

    def define(self, spec):
        if self.uses_files:
            self.local.reload_definitions([spec], [])
        else:
            self.local.add_service(spec, replace_existing_checks=True)

    def remove(self):
        if self.uses_files:
            self.local.reload_definitions([], [])
        else:
            self.local.remove_service("web")


@split_examples(short=40, long=600)
@given(st.booleans(), st.booleans(), st.lists(st.sampled_from([*CHANGES, *EVENTS]), max_size=10))
@example(True, True, ["add", "remove", "sync", "reset"])
@example(False, True, ["add", "catalog", "restart", "reset"])
@example(False, True, ["remove", "outage", "reset", "restart"])
@example(True, False, ["weight", "add", "restart", "new-tags", "sync"])
@example(False, False, ["weight", "deregister", "restart"])
def test_instance_is_its_definition_with_the_latest_override(uses_files, adopts_tags, steps):
    async def scenario(machine):
        catalog, spec = machine.catalog, replace(WEB, enable_tag_override=adopts_tags)
        active, foreign, is_away = set(), set(), False
        machine.start(spec)
        machine.define(spec)
        await run_ready_tasks()
        for number, step in enumerate(steps):
            if step in CHANGES:
                machine.local.override_service("WEB", CHANGES[step])
                active -= {"reset": set(CHANGES), "undo-add": {"add"}}.get(step, set())
                active |= {step} - {"reset"}
            elif step == "deregister":
                machine.remove()
                await asyncio.sleep(FULL_SYNC_SECONDS)
                active, foreign = set(), set()
            elif step == "new-tags":
                spec, foreign = replace(spec, tags=[f"v{number}.1", "live"]), set()
            elif step == "restart":
                await machine.restart(spec)
            elif step == "outage":
                is_away = not is_away
                catalog.refuse = lambda method, request, is_away=is_away: NoServers() if is_away else None
            elif step == "catalog" and not is_away:
                stored = catalog.services["web"]
                catalog.services["web"] = replace(stored, tags=[*stored.tags, f"x{number}"], weights=Weights(7, 7))
                foreign |= {f"x{number}"} if adopts_tags else set()
            if step in ("same", "new-tags", "deregister"):
                machine.define(spec)
            await (asyncio.sleep(FULL_SYNC_SECONDS) if step in ("sync", "outage", "catalog") else run_ready_tasks())
        catalog.refuse = lambda method, request: None
        await asyncio.sleep(2 * FULL_SYNC_SECONDS)
        await machine.stop()
        tags = {*spec.tags, *(["a b"] if "add" in active else [])} - ({"live"} if "remove" in active else set())
        web, sidecar = catalog.services["web"], catalog.services["web-sidecar-proxy"]
        assert (sorted(web.tags), sorted(sidecar.tags)) == (sorted(tags | foreign), sorted(tags))
        expected = (Weights(5, 5), Weights(5, 1)) if "weight" in active else (Weights(100, 10), Weights(1, 1))
        assert (web.weights, sidecar.weights) == expected
        assert bool(get_override_text(web)) == bool(active)
        assert machine.local.services()["web"].tags == web.tags

    with tempfile.TemporaryDirectory() as directory:
        simulate(scenario(Machine(Path(directory), uses_files=uses_files)))


@pytest.mark.parametrize("successors", [[], [replace(WEB, id="web", name="other")]])
def test_override_ends_if_its_instance_disappears_while_the_agent_is_stopped(tmp_path, successors):
    async def scenario():
        machine = Machine(tmp_path, uses_files=True)
        machine.start(WEB)
        machine.local.override_service("web", CHANGES["weight"])
        for services in (successors, [WEB]):
            await machine.restart(*services)
            assert not any(each.meta for each in machine.local.services().values())
        await machine.stop()

    simulate(scenario())


def test_registered_copy_of_the_metadata_does_not_outlast_a_reset(tmp_path):
    async def scenario():
        machine = Machine(tmp_path, uses_files=False)
        machine.start()
        full = {f"k{number}": "" for number in range(MAX_META_PAIRS)}
        machine.define(replace(WEB, meta=full))
        meta = machine.local.override_service("web", CHANGES["add"]).meta
        assert (meta[OVERRIDE_KEY], list(validate_metadata(meta))) == ("'-add-tag=a b'", [])
        machine.define(replace(WEB, meta=meta))
        assert machine.local.override_service("web", CHANGES["reset"]).meta == full
        await machine.stop()

    simulate(scenario())


@pytest.mark.parametrize(
    ("service_id", "change", "message"),
    [
        ("web", ServiceOverride(), "at least one of"),
        ("web", ServiceOverride(weight=0), "use maintenance mode"),
        ("web", ServiceOverride(weight=65536), "expected 1 to 65535"),
        ("web", ServiceOverride(add_tags=[" "]), "is empty"),
        ("web", ServiceOverride(add_tags=["a"], remove_tags=["A"]), "both added and removed"),
        ("web", ServiceOverride(add_tags=["b" * 300]), "longer than 512 bytes"),
        ("web-sidecar-proxy", CHANGES["weight"], 'Set "web" instead'),
        ("db", CHANGES["weight"], "Unknown service"),
    ],
)
def test_invalid_override_changes_nothing(tmp_path, service_id, change, message):
    async def scenario():
        machine = Machine(tmp_path, uses_files=True)
        machine.start(WEB)
        machine.local.override_service("web", ServiceOverride(add_tags=["a" * 300]))
        before = dict(machine.local.services())
        with pytest.raises((InvalidRequest, NotFound), match=message):
            machine.local.override_service(service_id, change)
        assert dict(machine.local.services()) == before
        await machine.stop()

    simulate(scenario())
