"""Services that were deregistered everywhere: their agent reads the markers and does not register them again."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from discovery.base.errors import RemoteError
from discovery.local.anti_entropy import Syncer
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.deregister_everywhere import MARKER_LIFETIME_SECONDS, build_marker
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KeyRequest, RegisterRequest
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import (
    NODE,
    Catalog,
    OpenLocalState,
    WallClock,
    create_local_state,
    create_syncer,
    run_ready_tasks,
    simulate,
)

HOUR = Duration.from_seconds(3600)
TEN_SYNCS_SECONDS = 10 * 120.0
"""Time for ten full syncs, in seconds."""


class Owner:
    """Agent that owns the services, with its catalog."""

    def __init__(self, catalog: Catalog, wall_clock: WallClock, local: OpenLocalState, syncer: Syncer) -> None:
        self.catalog = catalog
        self.wall_clock = wall_clock
        self.local = local
        self.syncer = syncer

    def deregister_everywhere(self, service_id: str, *, after: float = 1.0) -> None:
        """Deregister the service like the API endpoint, at a time `after` seconds from now."""
        marker = build_marker(NODE.upper(), service_id, self.wall_clock() + after)
        self.catalog.keys[marker.key] = marker
        self.catalog.services.pop(service_id)
        self.catalog.checks = {key: check for key, check in self.catalog.checks.items() if check.service_id != service_id}


@asynccontextmanager
async def running_owner(catalog: Catalog, wall_clock: WallClock, directory: Path | None = None) -> AsyncIterator[Owner]:
    local = create_local_state(catalog, data_dir=directory, wall_clock=wall_clock)
    syncer = create_syncer(local, catalog, wall_clock=wall_clock)
    local.start([], [])
    syncer.start()
    await run_ready_tasks()
    yield Owner(catalog, wall_clock, local, syncer)
    await syncer.stop()
    await local.close()


WEB = ServiceSpec(name="web", port=80, check=CheckSpec(ttl=HOUR))


def test_service_deregistered_everywhere_is_not_registered_again(tmp_path: Path) -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock, tmp_path) as owner:
            for spec in (WEB, ServiceSpec(name="other")):
                owner.local.add_service(spec)
            await run_ready_tasks()
            owner.deregister_everywhere("web")
            await asyncio.sleep(TEN_SYNCS_SECONDS)
            assert set(catalog.services) == set(owner.local.services()) == {"other"}
            assert catalog.keys == {}, "the marker is deleted after use"
        async with running_owner(catalog, wall_clock, tmp_path) as restarted:
            await asyncio.sleep(TEN_SYNCS_SECONDS)
            assert set(catalog.services) == set(restarted.local.services()) == {"other"}

    simulate(scenario())


def test_service_deregistered_everywhere_during_downtime_is_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock, tmp_path) as owner:
            owner.local.add_service(WEB)
            await run_ready_tasks()
        owner.deregister_everywhere("web")
        wall_clock.now += 3600
        async with running_owner(catalog, wall_clock, tmp_path) as restarted:
            assert (catalog.services, restarted.local.services(), catalog.keys) == ({}, {}, {})

    simulate(scenario())


def test_check_update_does_not_restore_deregistered_service() -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock) as owner:
            owner.local.add_service(WEB)
            await run_ready_tasks()
            owner.deregister_everywhere("web")

            def refuse(method: str, request: object) -> RemoteError | None:
                if not isinstance(request, RegisterRequest) or request.check is None or request.service is not None:
                    return None
                has_service = request.check.service_id in catalog.services
                return None if has_service else RemoteError("Missing service registration")

            catalog.refuse = refuse
            owner.local.update_ttl("service:web", "passing", "")
            await asyncio.sleep(5)
            assert owner.local.services() == catalog.services == {}

    simulate(scenario())


def test_later_registration_overrides_deregistration_everywhere(tmp_path: Path) -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock, tmp_path) as owner:
            owner.local.add_service(WEB)
            await run_ready_tasks()
            owner.deregister_everywhere("web")
            wall_clock.now += 10
            owner.local.add_service(WEB)
            await asyncio.sleep(TEN_SYNCS_SECONDS)
            assert set(catalog.services) == set(owner.local.services()) == {"web"}
            assert catalog.keys == {}

    simulate(scenario())


def test_expired_marker_is_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock, tmp_path) as owner:
            owner.local.add_service(WEB)
            await run_ready_tasks()
        owner.deregister_everywhere("web")
        wall_clock.now += MARKER_LIFETIME_SECONDS + 10
        async with running_owner(catalog, wall_clock, tmp_path):
            assert (set(catalog.services), catalog.keys) == ({"web"}, {})

    simulate(scenario())


def test_missing_service_without_marker_is_registered_again() -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock) as owner:
            owner.local.add_service(WEB)
            await run_ready_tasks()
            catalog.services.clear()
            await asyncio.sleep(121)
            assert set(catalog.services) == {"web"}
            reads = len([1 for _, _, request in catalog.calls if isinstance(request, KeyRequest)])
            await asyncio.sleep(TEN_SYNCS_SECONDS)
            assert reads == len([1 for _, _, request in catalog.calls if isinstance(request, KeyRequest)]) == 1, (
                "the agent reads markers only if a service is missing"
            )

    simulate(scenario())


@pytest.mark.parametrize("text", ["Permission denied", "ACL not found"])
def test_unreadable_markers_are_ignored(text: str) -> None:
    async def scenario() -> None:
        catalog, wall_clock = Catalog(), WallClock()
        async with running_owner(catalog, wall_clock) as owner:
            owner.local.add_service(WEB)
            await run_ready_tasks()
            owner.deregister_everywhere("web")
            catalog.refuse = lambda method, request: RemoteError(text) if method == methods.KVS_LIST else None
            await asyncio.sleep(121)
            assert set(catalog.services) == {"web"}

    simulate(scenario())
