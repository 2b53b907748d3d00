"""External check that this agent runs, and the changes to the catalog that its results require."""

import math
import random
import time

from msgspec.structs import replace

from discovery.local.checks.periodic import Periodic, Schedule
from discovery.local.checks.result import Probe, Result, Spawn
from discovery.model.records import CRITICAL, NodeService
from discovery.model.requests import TxnCheckOp, TxnOp, TxnServiceOp

from .targets import Target


class RunningCheck:
    """Check that runs from its creation until `stop`."""

    def __init__(self, target: Target, probe: Probe, rng: random.Random, spawn: Spawn) -> None:
        self.target = target
        self.result: Result | None = None
        self.written_at = -math.inf
        self._critical_since = math.inf
        self._critical_seconds = 0.0
        """Time from the first to the latest of the consecutive critical results."""
        schedule = Schedule(target.spec.interval.seconds)
        self._runner = Periodic(probe, schedule, lambda result: result, self._record, rng, spawn)
        self._runner.start()

    def stop(self) -> None:
        self._runner.stop()

    def can_continue_as(self, target: Target) -> bool:
        """Return whether the results so far are valid for a newer version of the check."""
        old = self.target
        is_same_check = old.check.create_index in (0, target.check.create_index)
        return is_same_check and (old.spec, old.ping_host) == (target.spec, target.ping_host)

    def _record(self, status: str, output: str) -> None:
        now = time.monotonic()
        self.result = Result(status, output)
        self._critical_since = min(self._critical_since, now) if status == CRITICAL else math.inf
        self._critical_seconds = max(now - self._critical_since, 0.0)

    def build_transaction(self, *, output_interval_seconds: float, discard_output: bool) -> list[TxnOp]:
        """Return the operations that bring the catalog up to date, if any.

        They use check-and-set, so that a late result neither restores a removed check nor overwrites a new definition.
        """
        if self.result is None:
            return []
        check = self.target.check
        if check.service_id and 0 < self.target.spec.deregister_critical_service_after.seconds <= self._critical_seconds:
            service = NodeService(id=check.service_id, service=check.service_name)
            return [TxnOp(check=TxnCheckOp("delete-cas", check)), TxnOp(service=TxnServiceOp("delete", check.node, service))]
        status, output = self.result.status, "" if discard_output else self.result.output
        is_output_due = output != check.output and time.monotonic() - self.written_at >= output_interval_seconds
        if status == check.status and not is_output_due:
            return []
        return [TxnOp(check=TxnCheckOp("cas", replace(check, status=status, output=output)))]
