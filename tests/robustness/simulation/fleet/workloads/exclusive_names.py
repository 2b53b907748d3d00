"""Exclusive names. No answer has two instances, and the name moves only if its holder has failed. Both hold during every fault.

Steps change the instances of `primary`, which have no agent. `active` runs on each agent, so faults move that name.
"""

import asyncio
import math
import random
from collections import defaultdict
from typing import Any, Final

from tests.robustness.simulation.fleet.fleet import ROOT_TOKEN, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import operation

_NAMES: Final = ("primary", "active")
_NODES: Final = ("db-1", "db-2", "db-3")
_META: Final = {"exclusive": "true", "panic_threshold": "0.9"}
_READS: Final = ("passing", "passing&stale", "passing&cached", "passing&index=1", "prefer-zone&stale")


def _is_healthy(row: Any) -> bool:
    return all(check["Status"] != "critical" for check in row["Checks"])


def _describe_node(row: Any) -> list[int]:
    """Return indexes that change when an instance is registered anew, or when its agent fails."""
    return [row["Service"]["CreateIndex"], *(check["ModifyIndex"] for check in row["Checks"] if not check["ServiceID"])]


class ExclusiveNames(Part):
    situations = ("name moved", "name stayed despite a rival", "answer during a fault")

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._failures: defaultdict[str, list[float]] = defaultdict(list)
        """For each node, the tick until which each request that fails its instance may have taken effect."""
        self._restored_until: float = 0
        self._last: dict[str, tuple[int, Any]] = {}
        """Holder of each name in the last consistent read, and the tick before that read."""
        self._tasks: list[asyncio.Task[None]] = []

    def configure(self, machine: Machine) -> None:
        machine.config.setdefault("services", []).append({"name": "active", "port": 80, "meta": _META, "token": ROOT_TOKEN})

    def prepare(self) -> None:
        for node in _NODES:
            self.fleet.call(self.fleet.servers[0], "PUT", "/v1/catalog/register", self._describe(node, "passing", ""))

    def after_step(self) -> None:
        self._tasks = self._tasks or [self.fleet.spawn(self._look_up(random.Random(self.fleet.tick())))]

    def rest(self) -> None:
        while self._tasks:
            self._tasks.pop().cancel()

    # --- Steps -------------------------------------------------------------------------------------------------------

    @staticmethod
    def _describe(node: str, status: str, output: str) -> object:
        check = {"Name": "role", "ServiceID": "primary", "Status": status, "Output": output}
        return {"Node": node, "Address": f"192.0.2.{node[-1]}", "Service": {"Service": "primary", "Meta": _META}, "Check": check}

    @operation(20)
    def change_claimant(self, rng: random.Random) -> None:
        fleet = self.fleet
        node = rng.choice(_NODES)
        status = rng.choice(["passing", "passing", "passing", "warning", "critical", "deregistered"])
        failures = self._failures[node] if status in ("critical", "deregistered") else []
        failures.append(math.inf)
        if status == "deregistered":
            response = fleet.request(fleet.pick(rng), "PUT", "/v1/catalog/deregister", {"Node": node})
        else:
            response = fleet.request(
                fleet.pick(rng), "PUT", "/v1/catalog/register", self._describe(node, status, str(fleet.tick()))
            )
        fleet.note(f"{node} becomes {status}: {response}")
        assert response.status == 200 or fleet.is_disturbed, response
        if response.status == 200:
            failures[-1] = fleet.tick()
        fleet.run(self._follow_holders(fleet.pick(rng)))

    def before_restore(self) -> None:
        self._restored_until = math.inf

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        if is_certain:
            self._restored_until = self.fleet.tick()

    # --- Checks ------------------------------------------------------------------------------------------------------

    async def _look_up(self, rng: random.Random) -> None:
        while True:
            machine = rng.choice(self.fleet.list_running() or self.fleet.machines)
            name = rng.choice(_NAMES)
            path = f"/v1/health/service/{name}?{rng.choice(_READS)}"
            response = await machine.send("GET", path, timeout=2)
            assert response.status != 200 or len(response.json()) <= 1, f"{path} on {machine}: {response.json()}"
            answer = await machine.resolve(f"{name}.service.consul", rng.choice(["A", "SRV"]), timeout=2)
            assert answer is None or len(answer.rr) <= 1, f"DNS of {machine}: {answer}"
            self.count("answer during a fault", bool(answer and answer.rr and self.fleet.faults))
            await asyncio.sleep(0.5)

    async def _follow_holders(self, machine: Machine) -> None:
        for name in _NAMES:
            asked = self.fleet.tick()
            response = await machine.send("GET", f"/v1/health/service/{name}?consistent", timeout=2)
            if response.status != 200:
                continue
            rows = {row["Node"]["Node"].lower(): row for row in response.json()}
            healthy = list(filter(_is_healthy, rows.values()))
            holders = [row for row in rows.values() if row.get("Exclusive") == "holder"]
            assert len(holders) == bool(healthy), f"{name} has {len(holders)} holders: {rows}"
            assert all(map(_is_healthy, holders)), f"the holder of {name} is critical: {rows}"
            since, former = self._last.pop(name, (0, None))
            if former and since > self._restored_until:
                self._judge_move(name, former, since, rows)
            if holders:
                self._last[name] = asked, holders[0]

    def _judge_move(self, name: str, former: Any, since: int, rows: dict[str, Any]) -> None:
        node = former["Node"]["Node"].lower()
        now = rows.get(node)
        if now and now["Exclusive"] == "holder":
            self.count("name stayed despite a rival", sum(map(_is_healthy, rows.values())) > 1)
            return
        if name == "primary":
            has_failed = any(until > since for until in self._failures[node])
        else:
            has_failed = not now or _describe_node(now) != _describe_node(former)
        assert has_failed, f"{name} has left {node} without a reason: {rows}"
        self.count("name moved")

    def check_converged(self) -> None:
        for name in _NAMES:
            rows = self.fleet.call(self.fleet.servers[0], "GET", f"/v1/health/service/{name}?consistent")
            expected = [row["Node"]["Address"] for row in rows if row["Exclusive"] == "holder"]
            assert len(expected) <= 1, f"{name} has the holders {expected}"
            for machine in self.fleet.machines:
                found = [str(record.rdata) for record in machine.dns(f"{name}.service.consul").rr]
                assert found == expected, f"DNS of {machine} has {found} for {name}, expected {expected}"

    def check_history(self) -> None:
        self.fleet.run(self._follow_holders(self.fleet.servers[0]))
        self._failures.clear()
        self._restored_until = min(self._restored_until, self.fleet.tick())
