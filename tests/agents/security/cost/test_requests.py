"""No request of a narrow token, or without a token, causes work above a budget.

For each text, list and map of each operation:

1. A text gets each filler at a moderate size. The filler that causes the most calls is the one that the agent parses.
2. The place grows to the size that the port accepts, and shrinks until the request is no longer rejected for its size.
3. After a large write, the test reads the objects and renews the sessions. After a list of records or a parsed text, it
   also restarts both servers, which replay the log and elect a leader.
4. Each list of records then grows together with each other place that was stored, because their sizes may be multiplied.

The counts are those of both servers together. Steps 3 and 4 run only for the first operation that stores such an input.
"""

import re
import sys
from collections.abc import Iterator
from typing import Any, Final, Literal

import pytest
from msgspec import inspect

from discovery.transport.rpc.batches import BATCH
from tests.framework.virtual.agents import run_virtual_agents

from .growth import FILLERS, Place, grow
from .operations import OPERATIONS, Operation
from .target import OWNER, Cost, Target

MAX_CALLS: Final = 400_000
"""Budget of a request. A small write needs about 10,000 calls."""
CALLS_PER_ELEMENT: Final = 1500
"""Further budget for each element of a list or map that is accepted, such as a registration of a bulk request."""
CALLS_PER_REFUSED_ELEMENT: Final = 500
"""Replaces it if nothing is written. The agent may have to decode and validate each element."""
RESTART_CALLS: Final = 1_500_000
"""Further budget of a restart, most of which it needs with any data."""
MAX_BYTES: Final = 128 << 20
"""Budget for the memory of a request, and for the size of a reply. The test's own copies of the request count too."""
MAX_ANONYMOUS_LOG_BYTES: Final = 16_384

Later = Literal["", "reads", "restart"]
"""Work after a write that is measured too. A restart includes the reads."""

_LARGE_LOG_BYTES: Final = 20_000
_PROBE_SIZE: Final = 4000
_TEXT_SIZES: Final = (8_380_000, 500_000, 60_000, 4000, 1000, 250)
_LIST_SIZES: Final = (250_000, 16_384, 4096, 1024, 256, 64)
_REFUSED_FOR_SIZE: Final = re.compile(r"limit|too (large|long|many)|more than|maximum|at most", re.IGNORECASE)
_parsed_fillers: Final[dict[object, str]] = {}
_stored_inputs: Final[set[object]] = set()
"""Inputs whose later work has been measured. That work does not depend on the route or method that has stored them."""


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with run_virtual_agents(0):
        created = Target(tmp_path_factory.mktemp("cost"))
        try:
            created.start()
            yield created
        finally:
            created.stop()


class Search:
    """Search for the requests of one operation that exceed a budget. `problems` describes them."""

    def __init__(self, target: Target, operation: Operation) -> None:
        self._target = target
        self._operation = operation
        self._stored: dict[str, tuple[Place, int]] = {}
        """Largest size that was written to the log, by the name of the place."""
        self.problems: list[str] = []
        # The first request has no budget, because it may load a feature.
        self._is_accepted = target.measure(target.encode(operation, operation.request, OWNER)[1], sys.maxsize).status == 200

    def grow_place(self, place: Place) -> None:
        if place.item is not None:
            self._grow_to_limit(place, "a")
            if place.kind == "list" and not isinstance(place.item, inspect.StructType):
                self._grow_to_limit(place, "same")
            return
        filler = self._find_parsed_filler(place) if place.kind == "text" else ""
        self._grow_to_limit(place, filler or "a", is_parsed=bool(filler))

    def grow_pairs(self) -> None:
        for first, count in list(self._stored.values()):
            if isinstance(first.item, inspect.StructType) and len(first.path) <= 2 and count >= 1024:
                request = grow(self._operation.request, first, min(count, 4096))
                for second, size in list(self._stored.values()):
                    is_near = second.path[: len(first.path)] != first.path and len(second.path) <= len(first.path) + 1
                    if is_near and (key := (*first.names, "with", *second.names, second.kind)) not in _stored_inputs:
                        _stored_inputs.add(key)
                        grown = grow(request, second, min(size, 60_000))
                        self._try(f"{first.name} with {second.name}", grown, OWNER, 4096 + (size if second.item else 0), "reads")

    def _find_parsed_filler(self, place: Place) -> str:
        """Return the filler with which the work grows most, or an empty text if it does not depend on the length."""

        def count_calls(filler: str, size: int = _PROBE_SIZE) -> int:
            request = grow(self._operation.request, place, size, filler)
            return self._try(f"{place.name} of {size} x {filler!r}", request, OWNER, 0).work.calls

        # Many operations share their fields. Those that reject the token may not get as far as the parser.
        key = (self._operation.method is None, self._is_accepted, *place.path[-2:])
        if key not in _parsed_fillers:
            calls = {filler: count_calls(filler) for filler in FILLERS}
            threshold = min(count_calls("a", 40), *calls.values()) + _PROBE_SIZE // 2
            # Timers add calls to some requests, so a difference must appear three times.
            candidates = [filler for filler in sorted(calls, key=calls.__getitem__, reverse=True) if calls[filler] > threshold]
            parsed = (
                each for each in candidates if all(count_calls(each) - count_calls(each, 40) > _PROBE_SIZE // 2 for _ in range(3))
            )
            _parsed_fillers[key] = next(parsed, "")
        return _parsed_fillers[key]

    def _grow_to_limit(self, place: Place, filler: str, *, is_parsed: bool = False) -> None:
        def attempt(size: int, token: str = OWNER) -> Cost:
            label = f"{place.name} of {size} x {filler!r}{'' if token else ' without a token'}"
            request = grow(self._operation.request, place, size, filler)
            later: Later = "restart" if is_parsed or isinstance(place.item, inspect.StructType) else "reads"
            key = (*place.names[-2:], place.kind, size, filler)
            if not token or key in _stored_inputs:
                later = ""
            cost = self._try(label, request, token, 0 if place.item is None else size, later)
            if later and cost.status == 200 and cost.log_bytes:
                _stored_inputs.add(key)
            return cost

        limit = self._find_port_limit(place)
        largest, *sizes = _TEXT_SIZES if place.item is None else _LIST_SIZES
        for size in (size for size in sizes if size <= limit):
            cost = attempt(size)
            if cost.work.interrupted_at:
                return
            if not _is_refused_for_size(cost):
                break
        if cost.status == 200 and cost.log_bytes > size:
            self._stored.setdefault(place.name, (place, size))
        # The largest size takes long to send, and adds nothing if a smaller one is rejected for its size, or is not used.
        is_used = is_parsed or cost.log_bytes > size or cost.reply_bytes > size
        if largest <= limit and size == sizes[0] and is_used and attempt(largest).work.interrupted_at:
            return
        if is_parsed or place.item is not None or cost.log_bytes > size:
            attempt(size, "")

    def _find_port_limit(self, place: Place) -> int:
        """Return the size above which the port would reject the request without reading it."""
        is_text = place.item is None
        if self._operation.method is None and place.path[0] != "Body":
            return 60_000 if is_text else 16_384
        if self._operation.method == BATCH:
            return 60_000 if is_text else 4096
        if isinstance(place.item, inspect.StructType):
            return 16_384
        return 500_000 if self._operation.method is None and "bulk" not in self._operation.name else _TEXT_SIZES[0]

    def _try(self, label: str, request: Any, token: str, elements: int, later: Later = "") -> Cost:
        """Send a request with `elements` in its lists, and judge its cost."""
        target = self._target
        size, send = target.encode(self._operation, request, token)
        budget = MAX_CALLS + CALLS_PER_ELEMENT * min(elements, 16_384)
        cost = target.measure(send, budget, trace_memory=size > 1_000_000 and not elements, wait=bool(later or elements))
        self._judge(label, cost, budget if cost.log_bytes else MAX_CALLS + CALLS_PER_REFUSED_ELEMENT * min(elements, 16_384))
        # The ID of a session or a query is a secret, which permits writes like a token.
        if not token and cost.log_bytes > MAX_ANONYMOUS_LOG_BYTES and not re.search("{session}|{query}", str(request)):
            self.problems.append(f"{label}: wrote {cost.log_bytes} bytes to the log")
        is_large = cost.log_bytes > _LARGE_LOG_BYTES
        has_later_work = later and cost.status == 200 and cost.log_bytes and (is_large or later == "restart")
        if has_later_work and not cost.work.interrupted_at:
            self._measure_later_work(label, budget, with_restart=later == "restart")
        if is_large or target.is_interrupted:
            target.reset()
        return cost

    def _measure_later_work(self, label: str, budget: int, *, with_restart: bool) -> None:
        for name, send in self._target.list_reads():
            if not self._judge(f"{label}, then {name}", self._target.measure(send, budget), budget):
                return
        if with_restart:
            self._judge(f"{label}, then a restart", self._target.measure_restart(RESTART_CALLS + budget), RESTART_CALLS + budget)

    def _judge(self, label: str, cost: Cost, max_calls: int) -> bool:
        """Record a cost above the budget, and return whether there is none."""
        if cost.work.calls > max_calls:
            self.problems.append(f"{label}: {cost.work.calls} calls, status {cost.status}, in {cost.work.interrupted_at}")
        elif max(cost.work.peak_bytes, cost.reply_bytes) > MAX_BYTES:
            self.problems.append(f"{label}: {cost.work.peak_bytes} bytes of memory, {cost.reply_bytes} in the reply")
        else:
            return True
        return False


def _is_refused_for_size(cost: Cost) -> bool:
    return cost.status in (0, 413, 414, 431) or bool(_REFUSED_FOR_SIZE.search(cost.error))


@pytest.mark.parametrize(
    ("name", "field"),
    [
        ("PreparedQuery.Apply", "Query.DNS.TTL"),
        ("Session.Apply", "Session.TTL"),
        ("PUT /v1/session/create", "Body.TTL"),
        ("GET /v1/health/service/{service}", "Query.wait.0"),
        ("Catalog.Register", "Node"),
    ],
)
def test_selected_fields_stay_within_the_budget(target: Target, name: str, field: str) -> None:
    operation = next(each for each in OPERATIONS if each.name == name)
    search = Search(target, operation)
    search.grow_place(next(place for place in operation.places if place.name == field))
    assert search.problems == []


@pytest.mark.long
@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.name)
def test_all_fields_stay_within_the_budget(target: Target, operation: Operation) -> None:
    search = Search(target, operation)
    for place in operation.places:
        search.grow_place(place)
    search.grow_pairs()
    target.reset()
    assert search.problems == []
