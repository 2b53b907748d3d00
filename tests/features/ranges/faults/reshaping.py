"""An operator who makes the ranges split, merge and move to other servers, again and again."""

import contextlib
import random
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any, Self

from .cluster import KEY_GROUPS, SPLIT_SIZE, ZonedCluster
from .load import Failed, send

CHANGES = ("splits", "merges", "replicas moved")
_FILLER = b"x" * (SPLIT_SIZE // 3)
_POLL_SECONDS = 0.5


class Reshaper:
    """Context manager that runs the operator. `ranges` is the latest list, and `counters` has the `CHANGES` between the lists."""

    def __init__(self, cluster: ZonedCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.ranges: list[Any] = cluster.wait_until_settled()
        self.counters: Counter[str] = Counter()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.is_set():
            for group in KEY_GROUPS:
                self._request("PUT", f"/v1/kv/{group}filler", _FILLER)
            self._wait(lambda: len(self.ranges) >= 3)
            self._drain_server()
            for group in KEY_GROUPS:
                self._request("DELETE", f"/v1/kv/{group}filler")
            self._wait(lambda: len(self.ranges) == 1)

    def _drain_server(self) -> None:
        name, before = self._rng.choice(self._rng.choice(self.ranges)["Replicas"])["Server"], self.counters["replicas moved"]
        self._request("PUT", f"/v1/operator/range/drain/{name}")
        self._wait(lambda: self.counters["replicas moved"] > before)
        self._request("DELETE", f"/v1/operator/range/drain/{name}")

    def _request(self, method: str, path: str, body: object = None) -> Any:
        """Repeat a request until it succeeds. Return None if the run ends first."""
        while not self._stop.is_set():
            with contextlib.suppress(Failed):
                return send(self._rng.choice(self._cluster.servers), method, path, body, timeout=1)
            self._stop.wait(_POLL_SECONDS / 5)
        return None

    def _wait(self, is_done: Callable[[], bool]) -> None:
        while not is_done() and not self._stop.wait(_POLL_SECONDS):
            listed = self._request("GET", "/v1/operator/range/list")
            # The list does not show which keys a range has while they move, or before it gets any.
            if listed and _are_contiguous(ranges := [each for each in listed["Ranges"] if each["State"] != "creating"]):
                self._count_changes(ranges)
                self.ranges = ranges

    def _count_changes(self, ranges: list[Any]) -> None:
        old, new = (
            {each["ID"]: {replica["ID"] for replica in each["Replicas"]} for each in rows} for rows in (self.ranges, ranges)
        )
        self.counters["splits"] += len(new.keys() - old.keys())
        self.counters["merges"] += len(old.keys() - new.keys())
        self.counters["replicas moved"] += sum(len(old[each] - new[each]) for each in old.keys() & new.keys())


def _are_contiguous(ranges: list[Any]) -> bool:
    return [each["End"] for each in ranges] == [*(each["Start"] for each in ranges[1:]), ""]
