"""Generated pushes against the real state store, without an event loop: local changes, deleted tokens and unknown outcomes.

The test interleaves concurrent updates at random, and examines the catalog after each one. It leaves out the exceptions
that the opening of `local/order.py` lists; comments mark these places.
"""

import random
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.acl.settings import TokenSlots
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import FoldedDict
from discovery.local.diff import CatalogView, normalize_check, normalize_service
from discovery.local.entries import CheckEntry, ServiceEntry
from discovery.local.order import Batch, Outcome, PushAbandoned, Steps, SyncOrder, Update, Withdrawn, list_checks
from discovery.local.registry import Registry
from discovery.model import commands
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc.requests import DeregisterRequest, RegisterRequest
from tests.unit.local.helpers import IDENTITY, NODE
from tests.unit.state.store_helpers import StoreHarness

SEEDS = range(300)
STATUSES = ["critical", "warning", "passing"]
"""The position of a status is its level of health. An instance that is missing has level 0 too: it is in no lookup."""
TOKENS = ["a", "b"]
"""They may write anything until they are deleted. The agent's token is never deleted, but cannot register services."""
Levels = Counter[tuple[str, int]]


def compute_levels(services: list[NodeService], checks: list[HealthCheck]) -> Levels:
    """Return the health of each instance, by its ID and port."""
    levels: Levels = Counter()
    for service in services:
        statuses = [check.status for check in checks if check.service_id in ("", service.id)]
        levels[service.id, service.port] = min(map(STATUSES.index, [*statuses, "passing"]))
    return levels


class Trial:
    """Agent and catalog of one seed."""

    def __init__(self, seed: int) -> None:
        self.seed, self.rng = seed, random.Random(seed)
        self.local, self.harness = Registry(), StoreHarness()
        local = self.local
        self.order = SyncOrder(IDENTITY, local.services, local.checks, local.check_ids_of, TokenSlots(agent="agent"), ())
        local.on_change = lambda change: setattr(self.order, "is_dirty", True)
        self.deleted: set[str] = set()
        self.error_rate = self.change_rate = 0.0
        self.needs_full_sync = False
        self.allowed: Levels = Counter()
        """Best health that the agent has found during this push. An update that is on its way cannot be taken back."""
        self.mixed: set[str] = set()
        """Services that have had a check with another token than their own during this push."""
        self.seen: Counter[str] = Counter()

    # --- Agent -------------------------------------------------------------------------------------------------------

    def change(self, *, is_pushing: bool = False) -> None:
        rng, local = self.rng, self.local
        name, check_id = rng.choice(["web", "db", "cache"]), rng.choice("vwxyz")
        previous = local.checks.get(check_id)
        # Exception 3: during a push, only the checks of services change, and they keep their owner.
        may_change_check = not is_pushing or (previous is not None and previous.check.service_id != "")
        match rng.randrange(8):
            case 0 | 1:
                service = normalize_service(NodeService(id=name, service=name, port=rng.choice([80, 81])))
                local.put_service(ServiceEntry(service, rng.choice(TOKENS), "remote"))
            case 2 if name in local.services:
                for key in sorted(local.check_ids_of(name)):
                    local.remove_check(key)
                local.remove_service(name)
            case 3 | 4 if not is_pushing:
                owner = name if name in local.services and rng.random() < 0.7 else ""
                check = HealthCheck(
                    node=NODE, check_id=check_id, status=rng.choice(STATUSES), service_id=owner, service_name=owner
                )
                local.put_check(CheckEntry(normalize_check(check), None, rng.choice(TOKENS), "remote"), 0)
            case 5 if previous and may_change_check:
                local.remove_check(check_id)
            case _ if previous and may_change_check:
                local.set_result(check_id, rng.choice(STATUSES), "", 0)
        self.observe_agent()

    def observe_agent(self) -> None:
        self.allowed |= self.find_in_agent()
        for key, entry in self.local.services.items():
            if any(self.local.checks[check_id].token != entry.token for check_id in self.local.check_ids_of(key)):
                self.mixed.add(key)

    def find_in_agent(self) -> Levels:
        return compute_levels([each.service for each in self.local.services.values()], list(self.local.health_checks().values()))

    # --- Servers -----------------------------------------------------------------------------------------------------

    def read(self) -> CatalogView:
        reads = self.harness.store.catalog_reads
        found = reads.node_services(NODE).value
        services = found.services or {} if found else {}
        return CatalogView(
            found.node if found else None,
            FoldedDict((key, normalize_service(each)) for key, each in services.items()),
            FoldedDict((each.check_id, normalize_check(each)) for each in reads.node_checks(NODE).value),
        )

    def find_in_catalog(self) -> Levels:
        view = self.read()
        return compute_levels(list(filter(None, view.services.values())), list(filter(None, view.checks.values())))

    def execute(self, update: Update) -> Outcome:
        """Let the servers handle an update, and check the rule."""
        is_lost = self.rng.random() < self.error_rate
        if is_lost and isinstance(update, RegisterRequest):  # Exception 1.
            self.needs_full_sync |= any(not check.service_id for check in list_checks(update))
        elif is_lost and isinstance(update, DeregisterRequest):
            self.needs_full_sync |= bool(update.check_id)
        if is_lost and self.rng.random() < 0.5:
            self.seen["unknown without effect"] += 1
            return Outcome.UNKNOWN
        command: commands.Command
        if isinstance(update, RegisterRequest):
            checks = list_checks(update)
            is_denied = update.token == "agent" and any([update.service, *(check.service_id for check in checks)])
            command = commands.Register(replace(update, check=None, checks=checks))
        else:
            is_denied, command = False, commands.Deregister(update)
        if is_denied or update.token in self.deleted:
            self.seen["refused"] += 1
            return Outcome.REFUSED
        before = self.find_in_catalog()
        result = self.harness.apply(command)
        too_healthy = self.find_in_catalog() - (before | self.allowed)
        if isinstance(update, RegisterRequest) and update.service is None:
            # Exception 2.
            owners = {check.service_id for check in list_checks(update)}
            too_healthy = Counter({key: excess for key, excess in too_healthy.items() if key[0] not in owners & self.mixed})
        assert not too_healthy, f"seed {self.seed}: too healthy after {update}"
        self.seen["unknown with effect" if is_lost else "accepted"] += 1
        return Outcome.UNKNOWN if is_lost or isinstance(result, DiscoveryError) else Outcome.ACCEPTED

    # --- Pushes ------------------------------------------------------------------------------------------------------

    def run(self, steps: Steps[Any]) -> Generator[None, None, Any]:
        """Do what `steps` yields. Pause while a request or its reply is on its way."""
        reply: Any = None
        while True:
            try:
                step = steps.send(reply)
            except StopIteration as end:
                return end.value
            if isinstance(step, Batch):
                reply = yield from self.interleave(step)
            elif isinstance(step, Withdrawn):
                self.seen["withdrawn"] += 1
            else:
                yield
                reply = self.execute(step)
                yield
                self.order.record(step, reply)

    def interleave(self, batch: Batch) -> Generator[None, None, list[Any]]:
        running = dict(enumerate(map(self.run, batch.members)))
        results: dict[int, Any] = {}
        while running:
            position = self.rng.choice(list(running))
            try:
                yield next(running[position])
            except StopIteration as end:
                results[position] = end.value
                del running[position]
            except PushAbandoned:
                del running[position]
        if len(results) < len(batch.members):
            raise PushAbandoned
        return [results[position] for position in sorted(results)]

    def run_push(self) -> Generator[None]:
        plan = yield from self.run(self.order.release_moved_checks(self.order.begin_push()))
        yield from self.run(self.order.execute(plan))

    def push(self, *, is_full: bool) -> None:
        outdated = self.find_in_catalog().keys() - self.find_in_agent().keys()
        has_lost_address = any(self.order.view.services.get(key) is None for key, _ in outdated if key in self.local.services)
        if is_full or self.needs_full_sync or has_lost_address:  # Exception 1.
            self.needs_full_sync = False
            self.order.replace_view(self.read())
        self.allowed, self.mixed = Counter(), set()
        self.observe_agent()
        with suppress(PushAbandoned):
            for _ in self.run_push():
                if self.rng.random() < self.change_rate:
                    self.seen["change during a push"] += 1
                    self.change(is_pushing=True)


def run_trial(seed: int) -> Counter[str]:
    """Return how often each situation has occurred."""
    trial = Trial(seed)
    rng, order = trial.rng, trial.order
    for _ in range(12):
        for _ in range(rng.randrange(6)):
            trial.change()
        trial.deleted = {token for token in TOKENS if rng.random() < 0.2}
        trial.error_rate, trial.change_rate = rng.choice([0, 0.3]), rng.choice([0, 0, 0.2])
        order.rejected_syncs = rng.choice([0, 0, 1])
        trial.push(is_full=rng.random() < 0.3)
        if not trial.error_rate and not order.is_dirty:
            assert trial.find_in_catalog() <= trial.find_in_agent(), f"seed {seed}: too healthy after a push without errors"
    trial.deleted, trial.error_rate, trial.change_rate = set(), 0, 0
    for _ in range(2):
        trial.push(is_full=True)
    view = trial.read()
    assert dict(view.services) == {key: entry.service for key, entry in trial.local.services.items()}, f"seed {seed}"
    assert dict(view.checks) == dict(trial.local.health_checks()), f"seed {seed}"
    assert not order.plan(), f"seed {seed}"
    return trial.seen


def test_no_update_makes_an_instance_too_healthy_and_syncs_converge() -> None:
    seen = sum(map(run_trial, SEEDS), Counter[str]())
    for situation in ("refused", "withdrawn", "unknown with effect", "unknown without effect", "change during a push"):
        assert seen[situation] >= 20, situation


_RECORD = SyncOrder.record
PROBLEMS: dict[str, tuple[str, Callable[..., object]]] = {
    "node recovers before the instances": ("_split_node_checks", lambda order, plan, changed: (changed, [])),
    "node recovers after an unknown outcome": ("_must_delay_recovery", lambda order: False),
    "moved check is not released": ("_has_moved", lambda order, check_id: False),
    "refused instance stays": ("_withdraw", lambda order, service_id, may_return: iter(())),
    "unknown counts as refused": (
        "record",
        lambda order, update, outcome: _RECORD(order, update, Outcome.REFUSED if outcome is Outcome.UNKNOWN else outcome),
    ),
}


@pytest.mark.parametrize("problem", PROBLEMS)
def test_planted_bug_is_noticed(problem: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SyncOrder, *PROBLEMS[problem])
    with pytest.raises(AssertionError, match="too healthy"):
        list(map(run_trial, SEEDS))
