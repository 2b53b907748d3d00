"""Stored services whose IDs differ only in letter case, which Consul and our first releases accept."""

import asyncio
import os
import tempfile
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.local.persist import RegistrationStore, SavedCheck, SavedDrain, SavedService, file_name
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import HealthCheck, NodeService, Proxy
from tests.unit.local.helpers import TTL, OpenLocalState, WallClock, create_local_state, simulate, start_local_state


async def store_services(directory: Path, ids: list[str], *, has_times: bool = True) -> None:
    """Store a service with a sidecar for each ID. The first one is draining, and the last one is the newest."""
    store = RegistrationStore(directory)

    def save_check(check_id: str, service_id: str, spec: CheckSpec | None) -> None:
        check = HealthCheck(check_id=check_id, name="check", service_id=service_id, status="critical")
        store.checks.save(check_id, SavedCheck(check=check, chk_type=spec, source="remote"))

    for port, key in enumerate(ids, 1):
        proxy = Proxy(destination_service_name="job", destination_service_id=key)
        sidecar = NodeService(id=f"{key}-sidecar-proxy", service="proxy", kind="connect-proxy", port=100 + port, proxy=proxy)
        store.services.save(key, SavedService(service=NodeService(id=key, service="job", port=port), source="remote"))
        store.services.save(sidecar.id, SavedService(service=sidecar, source="remote", locally_registered_as_sidecar=True))
        save_check(f"service:{key}", key, CheckSpec(ttl=TTL))
        save_check(f"alias-{port}", sidecar.id, CheckSpec(alias_service=key))
    save_check(f"_service_maintenance:{ids[0]}", ids[0], None)
    store.drains.save(ids[0], SavedDrain(service_id=ids[0], until=WallClock().now + 30))
    await store.pending.flush()
    for path in (directory / "services").iterdir():
        os.utime(path, (0, 0))
    for seconds, key in enumerate(ids if has_times else ()):
        os.utime(directory / "services" / file_name(key), (seconds, seconds))


def expect_all(local: OpenLocalState, ids: list[str]) -> None:
    by_port = {service.port: service for service in local.services().values()}
    assert len(local.services()) == 2 * len(ids)
    assert by_port[len(ids)].id == ids[-1]
    assert list(local.check_ids_of(ids[-1])) == [f"service:{ids[-1]}"]
    for port, key in enumerate(ids, 1):
        new_id = by_port[port].id
        assert new_id.replace("duplicate:", "") == key
        (sidecar,) = local.list_sidecars(new_id)
        assert (sidecar.port, sidecar.proxy.destination_service_id) == (100 + port, new_id)
        alias = local.check_entries[f"alias-{port}"].spec
        assert alias is not None
        assert (alias.service_id, alias.alias_service) == (sidecar.id, new_id)
        assert len(local.check_ids_of(new_id)) == 1 + (port == 1)
        assert (f"_service_maintenance:{new_id}" in local.checks()) == (port == 1)
        local.update_ttl(f"service:{key}", "passing", key)
        assert [check.service_id for check in local.checks().values() if check.output == key] == [new_id]


@settings(max_examples=8, deadline=None)
@given(st.lists(st.sampled_from(["Job-A", "job-a", "JOB-A", "job-A"]), min_size=2, unique=True))
def test_newest_service_keeps_the_id_and_the_others_are_renamed(ids: list[str]) -> None:
    async def scenario(directory: Path) -> None:
        await store_services(directory, ids)
        for _ in range(2):
            local = start_local_state(directory)
            expect_all(local, ids)
            await local.close()
        local = start_local_state(directory)
        await asyncio.sleep(31)
        assert {service.port for service in local.services().values() if not service.kind} == set(range(2, len(ids) + 1))
        await local.close()

    with tempfile.TemporaryDirectory() as directory:
        simulate(scenario(Path(directory)))


def test_copied_directory_keeps_the_service_that_was_synced_last(tmp_path: Path) -> None:
    async def scenario() -> None:
        await store_services(tmp_path, ["Job-A", "job-a"], has_times=False)
        local = start_local_state(tmp_path)
        expect_all(local, ["Job-A", "job-a"])
        await local.close()

    simulate(scenario())


@pytest.mark.parametrize("function", ["replace", "unlink"])
def test_interrupted_renaming_is_repeated(tmp_path: Path, function: str) -> None:
    async def scenario(directory: Path, allowed: int) -> bool:
        await store_services(directory, ["Job-A", "job-a"])
        original, calls, is_complete = getattr(os, function), count(), False

        def fail_later(*paths: Path) -> None:
            if next(calls) == allowed:
                raise OSError("disk full")
            original(*paths)

        local = create_local_state(data_dir=directory)
        with patch.object(os, function, fail_later), suppress(RequestFailed):
            local.start([], [])
            is_complete = True
        await local.close()
        local = start_local_state(directory)
        expect_all(local, ["Job-A", "job-a"])
        await local.close()
        return is_complete

    assert next(allowed for allowed in count() if simulate(scenario(tmp_path / str(allowed), allowed))) > 3


@pytest.mark.parametrize(
    "change",
    [
        lambda local: local.remove_service("Job-A"),
        lambda local: local.drain_service("Job-A", 0, ""),
        lambda local: local.add_service(ServiceSpec(id="Job-A", name="job", port=1)),
    ],
)
def test_old_id_does_not_change_the_other_service(tmp_path: Path, change: Callable[[OpenLocalState], object]) -> None:
    async def scenario() -> None:
        await store_services(tmp_path, ["Job-A", "job-a"])
        local = start_local_state(tmp_path)
        with pytest.raises(InvalidRequest, match="duplicate:Job-A"):
            change(local)
        expect_all(local, ["Job-A", "job-a"])
        local.remove_service("duplicate:Job-A")
        assert list(local.services()) in (["job-a", "job-a-sidecar-proxy"], ["job-a-sidecar-proxy", "job-a"])
        await local.close()

    simulate(scenario())


@pytest.mark.parametrize(("name", "expected"), [("job", {"job-a"}), ("other", {"job-a", "duplicate:Job-A"})])
def test_file_replaces_only_a_stored_service_of_its_own_name(tmp_path: Path, name: str, expected: set[str]) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(id="Job-A", name="job"))
        await local.close()
        local = create_local_state(data_dir=tmp_path)
        local.start([ServiceSpec(id="job-a", name=name)], [])
        assert set(local.services()) == expected
        await local.close()

    simulate(scenario())
