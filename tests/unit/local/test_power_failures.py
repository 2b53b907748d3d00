"""Registrations after a power failure at each moment of generated changes.

The model of the disk is that of `tests/framework/virtual/synced_files.py`: a file has only its synced content. Its name may be
lost too unless its directory was synced, or the disk may have written the name early.
"""

import asyncio
import errno
import itertools
import logging
import os
import random
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from discovery.base.errors import RequestFailed
from discovery.local.persist import file_name
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import NODE_MAINTENANCE
from discovery.storage.pending_files import RETRY_SECONDS
from discovery.tasks import DATA_THREADS
from tests.framework.virtual.synced_files import follow_syncs, read_renamed, read_synced
from tests.unit.local.helpers import TTL, OpenLocalState, read_files, simulate, start_local_state

NAMES = ("web", "db", "cache")


class Moment(NamedTuple):
    """Files that a power failure may leave, by their relative paths, and the ports that each service may have after it."""

    files: frozenset[tuple[Path, bytes]]
    ports: tuple[frozenset[int], ...]
    """One set for each of `NAMES`. The port 0 means that the service is not registered."""


def register(local: OpenLocalState, name: str, port: int) -> None:
    local.add_service(ServiceSpec(name=name, port=port, check=CheckSpec(ttl=TTL, notes=str(port))))


def list_remains(data_dir: Path) -> Iterator[frozenset[tuple[Path, bytes]]]:
    """Yield what may remain of the two directories. The disk treats their directories independently."""
    choices = [(read_synced(data_dir / name), read_renamed(data_dir / name)) for name in ("services", "checks")]
    for services, checks in itertools.product(*choices):
        yield frozenset((path.relative_to(data_dir), data) for path, data in (services | checks).items())


async def record_moments(data_dir: Path, rng: random.Random) -> set[Moment]:
    """Let one client for each service register and deregister it. Return the moments before each fsync and after each reply."""
    allowed = {name: {0} for name in NAMES}
    moments: set[Moment] = set()
    fsync = os.fsync

    def record() -> None:
        moments.update(Moment(files, tuple(map(frozenset, allowed.values()))) for files in list_remains(data_dir))

    def record_and_sync(descriptor: int) -> None:
        record()
        fsync(descriptor)

    async def work_slowly(function: Callable[..., None], *args: object) -> None:
        await asyncio.sleep(rng.random())
        function(*args)

    async def change(name: str) -> None:
        for _ in range(4):
            for port in rng.choices([0, 0, 80, 81, 82], k=rng.randint(1, 2)):
                allowed[name].add(port)
                if port:
                    register(local, name, port)
                    local.update_ttl(f"service:{name}", "passing", "")
                elif local.has_service(name):
                    local.remove_service(name)
                await asyncio.sleep(rng.choice([0, rng.random()]))
            await local.wait_until_stored()
            allowed[name] = {port}
            record()

    local = start_local_state(data_dir)
    with mock.patch.object(os, "fsync", record_and_sync), mock.patch.object(DATA_THREADS, "run", work_slowly):
        await asyncio.gather(*map(change, NAMES))
    await local.close()
    return moments


async def check_restart(data_dir: Path, moment: Moment) -> None:
    for path, data in moment.files:
        (data_dir / path).parent.mkdir(parents=True, exist_ok=True)
        (data_dir / path).write_bytes(data)
    local = start_local_state(data_dir)
    for name, ports in zip(NAMES, moment.ports, strict=True):
        service = local.registration(name)
        assert (service.port if service else 0) in ports, f"an acknowledged change of {name} is lost"
        assert (f"service:{name}" in local.checks()) == (service is not None), f"{name} has lost its check"
    await local.close()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
def test_power_failure_loses_no_acknowledged_change_and_causes_no_alarm(
    tmp_path: Path, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    with follow_syncs():
        moments = simulate(record_moments(tmp_path / "agent", random.Random(seed)))
    with mock.patch.object(os, "fsync"):
        for number, moment in enumerate(moments):
            simulate(check_restart(tmp_path / str(number), moment))
    assert not list(tmp_path.rglob("*.tmp"))
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_results_unchanged_registrations_and_restarts_need_no_fsync(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        register(local, "web", 80)
        local.set_service_maintenance("web", True, "")
        await local.wait_until_stored()
        with mock.patch.object(os, "fsync") as fsync:
            local.update_ttl("service:web", "passing", "fine")
            register(local, "web", 80)
            await local.close()
            await start_local_state(tmp_path).close()
        fsync.assert_not_called()

    simulate(scenario())


def test_repeated_registration_fails_until_the_disk_has_it(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        with mock.patch.object(os, "fsync", side_effect=OSError(errno.EIO, os.strerror(errno.EIO))):
            for _ in range(2):
                register(local, "web", 80)
                with pytest.raises(RequestFailed, match=r"a restart would undo it.*Input/output error"):
                    await local.wait_until_stored()
        assert read_files(tmp_path) == {}
        register(local, "web", 80)
        await local.wait_until_stored()
        restarted = start_local_state(tmp_path)
        assert (list(restarted.services()), list(restarted.checks())) == (["web"], ["service:web"])
        await asyncio.gather(local.close(), restarted.close())

    simulate(scenario())
    assert "registrations are not on the disk" in caplog.text


def test_failed_deregistration_is_stored_without_another_request(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        register(local, "web", 80)
        await local.wait_until_stored()
        with mock.patch.object(Path, "unlink", side_effect=OSError(errno.EIO, os.strerror(errno.EIO))):
            local.remove_service("web")
            await asyncio.sleep(2.5 * RETRY_SECONDS)
        assert read_files(tmp_path) != {}
        await asyncio.sleep(RETRY_SECONDS)
        assert read_files(tmp_path) == {}
        await local.close()

    simulate(scenario())


def test_shutdown_names_a_hanging_disk_and_continues(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        with mock.patch.object(DATA_THREADS, "run", mock.Mock(return_value=asyncio.Future())):
            register(local, "web", 80)
            await local.close()

    simulate(scenario())
    assert "the disk of the data directory does not respond" in caplog.text


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize(
    ("directory", "key"),
    [("services", "db"), ("checks", "service:db"), ("services/draining", "db"), ("checks/state", "service:db")],
)
def test_file_that_cannot_be_changed_affects_only_its_service(tmp_path: Path, directory: str, key: str, is_removed: bool) -> None:
    stuck = tmp_path / directory / file_name(key)

    async def scenario() -> None:
        local = start_local_state(tmp_path)
        register(local, "db", 80)
        register(local, "cache", 80)
        local.drain_service("db", 600, "")
        await local.wait_until_stored(service_id="db")
        stuck.unlink(missing_ok=True)
        stuck.mkdir()
        if is_removed:
            local.remove_service("db")
            assert not local.has_service("db")
        else:
            register(local, "db", 81)
            local.drain_service("db", 900, "")
        register(local, "web", 80)
        local.remove_service("cache")
        local.set_node_maintenance(True, "")
        for _ in range(2):
            with nullcontext() if directory == "checks/state" else pytest.raises(RequestFailed, match="a restart would undo it"):
                await local.wait_until_stored(service_id="DB")
            await local.wait_until_stored(service_id="web")
            await local.wait_until_stored(service_id="cache")
            await local.wait_until_stored(check_id=NODE_MAINTENANCE)
        files = {path.name for name in ("services", "checks") for path in (tmp_path / name).iterdir()}
        assert files >= {file_name(each) for each in ("web", "service:web", NODE_MAINTENANCE)}
        assert file_name("cache") not in files
        if (tmp_path / "services" / file_name("db")).exists():
            assert (tmp_path / "checks" / file_name("service:db")).exists()
        stuck.rmdir()
        await local.wait_until_stored(service_id="db")
        await local.close()
        restarted = start_local_state(tmp_path)
        assert {name: each.port for name, each in restarted.services().items()} == {"web": 80} | (
            {} if is_removed else {"db": 81}
        )
        await restarted.close()

    simulate(scenario())


def test_service_is_not_stored_without_its_check(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        (tmp_path / "checks" / file_name("service:db")).mkdir()
        register(local, "db", 80)
        register(local, "web", 80)
        local.add_check(CheckSpec(name="extra", service_id="db", ttl=TTL))
        with pytest.raises(RequestFailed):
            await local.wait_until_stored(check_id="extra")
        await local.close()
        restarted = start_local_state(tmp_path)
        assert list(restarted.services()) == ["web"]
        await restarted.close()

    simulate(scenario())
