"""The everyday operations that have a budget. Each one checks its result, because a failure would be cheap too."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from tests.robustness.simulation.fleet.fleet import Machine

from . import uncached
from .cluster import REPETITIONS, TOKEN, CountedCluster
from .counting import Work

_INSTANCES: Final = 5
_WATCHERS: Final = 100
_IDLE_MINUTES: Final = 2
"""Time over which the idle minute is averaged, because some timers are due only every one to two minutes."""
_CHECK_PORT: Final = 8080
_CHECK_SECONDS: Final = 1.3
"""Interval of the HTTP check. With whole seconds, it could always be due together with the timers of an idle agent."""


def _define(name: str, number: int) -> dict[str, object]:
    check = {"TTL": "1h", "Status": "passing"}
    return {"ID": f"{name}-{number}", "Name": name, "Port": 8000 + number, "Tags": ["v1"], "Meta": {"zone": "a"}, "Check": check}


@contextlib.contextmanager
def _registered(cluster: CountedCluster, name: str) -> Iterator[None]:
    """Register the instances of a service, and remove them afterwards, so that no operation depends on an earlier one."""
    for number in range(_INSTANCES):
        cluster.call(cluster.other_client, "PUT", "/v1/agent/service/register", _define(name, number))
    yield
    for number in range(_INSTANCES):
        cluster.call(cluster.other_client, "PUT", f"/v1/agent/service/deregister/{name}-{number}")


def _toggle_check(cluster: CountedCluster, name: str, number: int) -> int:
    """Let one instance fail if `number` is even, and otherwise recover. Return the number of passing instances."""
    cluster.call(cluster.other_client, "PUT", f"/v1/agent/check/{'pass' if number % 2 else 'fail'}/service:{name}-0")
    return _INSTANCES - 1 + number % 2


def stay_idle(cluster: CountedCluster) -> None:
    with _registered(cluster, "idle"), cluster.counting(after_seconds=5):
        cluster.fleet.sleep(60 * _IDLE_MINUTES)
    total = cluster.samples.pop()
    calls = Counter({name: round(number / _IDLE_MINUTES) for name, number in total.calls.items()})
    cluster.samples.append(Work(calls, *(round(figure / _IDLE_MINUTES) for figure in total.figures[1:])))


def run_http_check(cluster: CountedCluster) -> None:
    fleet, client = cluster.fleet, cluster.client
    times: list[float] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            times.append(fleet.now())
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")

    with contextlib.closing(fleet.run(asyncio.start_server(respond, client.address, _CHECK_PORT))):
        check = {"HTTP": f"http://{client.address}:{_CHECK_PORT}/health", "Interval": f"{_CHECK_SECONDS}s"}
        cluster.call(client, "PUT", "/v1/agent/service/register", {"Name": "checked", "Check": check})
        fleet.sleep(3 * _CHECK_SECONDS)
        for _ in REPETITIONS:
            before = len(times)
            with cluster.counting(after_seconds=max(0, times[-1] + _CHECK_SECONDS - 0.01 - fleet.now())):
                assert len(times) == before, "the check ran before the count began"
                assert fleet.back_end.run_until(partial(lambda count: len(times) > count, before), _CHECK_SECONDS)
        assert cluster.call(client, "GET", "/v1/health/service/checked?passing")
        cluster.call(client, "PUT", "/v1/agent/service/deregister/checked")


def change_check(cluster: CountedCluster, *, recovers: bool) -> None:
    """Count one direction of a change. If the repetitions had both, the cheaper one would hide a loss in the other."""
    with _registered(cluster, "changed"):
        for _ in REPETITIONS:
            _toggle_check(cluster, "changed", not recovers)
            with cluster.counting():
                expected = _toggle_check(cluster, "changed", recovers)
            assert len(cluster.call(cluster.leader, "GET", "/v1/health/service/changed?passing")) == expected


def change_watched_check(cluster: CountedCluster, *, at_leader: bool = False) -> None:
    fleet, name = cluster.fleet, f"watched{at_leader:d}"
    passing = [0] * _WATCHERS

    async def watch(machine: Machine, watcher: int) -> None:
        index = 0
        while True:
            response = await machine.send("GET", f"/v1/health/service/{name}?passing&index={index}", token=TOKEN, timeout=600)
            passing[watcher], index = len(response.json()), response.state_index

    def wait_for_watchers(expected: int) -> None:
        assert fleet.back_end.run_until(lambda: set(passing) == {expected}, 5), f"the watchers have {passing} instances"

    with _registered(cluster, name):
        watchers = [fleet.spawn(watch(cluster.leader if at_leader else cluster.client, each)) for each in range(_WATCHERS)]
        wait_for_watchers(_INSTANCES)
        for number in REPETITIONS:
            with cluster.counting():
                wait_for_watchers(_toggle_check(cluster, name, number))
        for watcher in watchers:
            watcher.cancel()


def register(cluster: CountedCluster, *, is_new: bool) -> None:
    send = partial(cluster.call, cluster.client, "PUT", "/v1/agent/service/register", _define("new", 0))
    for _ in REPETITIONS:
        if not is_new:
            send()
        with cluster.counting():
            send()
        assert cluster.call(cluster.client, "GET", "/v1/health/service/new?passing")
        cluster.call(cluster.client, "PUT", "/v1/agent/service/deregister/new-0")


def deregister(cluster: CountedCluster) -> None:
    for _ in REPETITIONS:
        cluster.call(cluster.client, "PUT", "/v1/agent/service/register", _define("old", 0))
        with cluster.counting():
            cluster.call(cluster.client, "PUT", "/v1/agent/service/deregister/old-0")
        assert not cluster.call(cluster.client, "GET", "/v1/health/service/old")


def _resolve(cluster: CountedCluster, machine: Machine, name: str) -> None:
    with cluster.counting():
        response = cluster.fleet.run(machine.resolve(f"{name}.service.consul", "SRV"))
    assert response is not None
    assert len(response.rr) == _INSTANCES


def resolve_first(cluster: CountedCluster, *, at_leader: bool = False) -> None:
    for _ in REPETITIONS:
        with _registered(cluster, name := f"first{cluster.fleet.tick():04}"):
            _resolve(cluster, cluster.leader if at_leader else cluster.client, name)


def resolve_again(cluster: CountedCluster) -> None:
    with _registered(cluster, "resolved"):
        # Each log writer has a timer that fires one second after the registrations, which could be during the cheapest lookup.
        cluster.fleet.sleep(2)
        for _ in REPETITIONS:
            _resolve(cluster, cluster.client, "resolved")


def read_health(cluster: CountedCluster, *, at_leader: bool = False, after_change: bool = True) -> None:
    with _registered(cluster, "read"):
        for number in REPETITIONS:
            expected = _toggle_check(cluster, "read", number) if after_change else _INSTANCES
            with cluster.counting():
                found = cluster.call(cluster.leader if at_leader else cluster.client, "GET", "/v1/health/service/read?passing")
            assert len(found) == expected


def write_key(cluster: CountedCluster) -> None:
    for number in REPETITIONS:
        with cluster.counting():
            assert cluster.call(cluster.client, "PUT", "/v1/kv/app/written", b"%064d" % number)


def read_key(cluster: CountedCluster) -> None:
    cluster.call(cluster.client, "PUT", "/v1/kv/app/read", b"x" * 64)
    for _ in REPETITIONS:
        with cluster.counting():
            assert cluster.call(cluster.client, "GET", "/v1/kv/app/read")


def run_transaction(cluster: CountedCluster) -> None:
    for number in REPETITIONS:
        writes = [{"KV": {"Verb": "set", "Key": f"app/batch/{each}", "Value": f"{number:064}"}} for each in range(8)]
        with cluster.counting():
            assert len(cluster.call(cluster.client, "PUT", "/v1/txn", writes)["Results"]) == len(writes)


OPERATIONS: Final[dict[str, Callable[[CountedCluster], None]]] = {
    "idle_minute": stay_idle,
    "http_check": run_http_check,
    "check_failure": partial(change_check, recovers=False),
    "check_recovery": partial(change_check, recovers=True),
    "change_with_100_watchers": change_watched_check,
    "change_with_100_watchers_at_leader": partial(change_watched_check, at_leader=True),
    "registration": partial(register, is_new=True),
    "unchanged_registration": partial(register, is_new=False),
    "deregistration": deregister,
    "first_dns_lookup": resolve_first,
    "first_dns_lookup_at_leader": partial(resolve_first, at_leader=True),
    "repeated_dns_lookup": resolve_again,
    "health_after_change": read_health,
    "health_after_change_at_leader": partial(read_health, at_leader=True),
    "repeated_health_at_leader": partial(read_health, at_leader=True, after_change=False),
    "key_read": read_key,
    "key_write": write_key,
    "transaction_of_8_writes": run_transaction,
    **uncached.OPERATIONS,
}


def measure(cluster: CountedCluster, name: str) -> Work:
    """Run one of `OPERATIONS`, and return the lowest counts of its repetitions."""
    cluster.samples.clear()
    OPERATIONS[name](cluster)
    _, *lowest = map(min, zip(*(sample.figures for sample in cluster.samples), strict=True))
    return Work(min((sample.calls for sample in cluster.samples), key=Counter.total), *lowest)
