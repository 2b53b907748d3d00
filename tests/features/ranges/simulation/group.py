"""A Raft group as its users see it: a log that takes time to commit, a leader that changes, and a follower that is behind."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.features.ranges.logic.throttle import Throttle
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import State, create_range_store
from discovery.model.commands import encode_block
from discovery.model.query_results import Topic
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

from .environment import Environment, Violation
from .scheduler import Future

OnApplied = Callable[["Group", Any, float], None]
"""Receives the group, a command that it has just applied, and the time of its proposal."""


class Group:
    """`store` has all committed commands, and `follower` a part of them. Both may be replaced by their snapshots."""

    def __init__(self, environment: Environment, group_id: int, on_applied: OnApplied) -> None:
        self.id = group_id
        self.store, self.follower = (StateStore(SCHEMA) if group_id == MAIN else create_range_store(SCHEMA) for _ in range(2))
        self.follower_lag = 0.0
        self.leader_since: float | None = None
        """None: there is no leader."""
        self.delays: dict[str, float] = {}
        """End of the lock-delay of each key."""
        self.late_requests: list[Future] = []
        """Requests that are still in the network, although their callers have given up."""
        self.throttle: Throttle | None = None
        """That of the latest leader."""
        self.waiting: dict[Future, Callable[[], None]] = {}
        """Blocking queries at the leader, each with a check that it has no reason to return."""
        self._environment, self._on_applied = environment, on_applied
        self._log: list[list[Any]] = []
        self._followed = 0
        self._uncommitted: deque[tuple[Any, float, Future]] = deque()

    @property
    def state(self) -> State:
        return self.store.feature(State)

    def require_leader(self) -> None:
        if self.leader_since is None:
            raise NoLeader

    async def propose(self, command: Any) -> Any:
        """Return the result of a command. Raises its error, `NoLeader` or `OutcomeUnknown`."""
        self.require_leader()
        result = Future(self._environment)
        self._uncommitted.append((command, self._environment.now, result))
        self._environment.call_later(self._environment.draw_latency(), self._commit_next)
        return await result

    def _commit_next(self) -> None:
        if not self._uncommitted:
            return
        command, proposed_at, future = self._uncommitted.popleft()
        environment = self._environment
        block = SCHEMA.decode_block(encode_block([command]))
        self._log.append(block)
        (result,) = self.store.apply(block)
        environment.note("group", self.id, "index", self.store.index, command, "->", result)
        self.delays.update((key, environment.now + delay_ns / 1e9) for key, delay_ns in self.store.take_released_locks())
        future.set(result)
        environment.call_later(self.follower_lag + environment.draw_latency(), partial(self._follow, len(self._log)))
        for query, check in self.waiting.items():
            if not query.is_done:
                check()
        self._on_applied(self, command, proposed_at)

    def _follow(self, length: int) -> None:
        while self._followed < length:
            self.follower.apply(self._log[self._followed])
            self._followed += 1

    def lose_leader(self) -> None:
        """End the term. Some of its last commands are committed, but their callers cannot know which."""
        self.leader_since = None
        for _, _, future in self._uncommitted:
            future.set(OutcomeUnknown())
        for _ in range(self._environment.rng.randint(0, len(self._uncommitted))):
            self._commit_next()
        self._uncommitted.clear()
        for query in self.waiting:
            query.set(NoLeader())

    def reload(self, *, at_leader: bool) -> None:
        """Replace a store by its snapshot. At the leader, this stands for the election of a replica that has restarted."""
        store = self.store if at_leader else self.follower
        if at_leader:
            self.leader_since = self._environment.now
        store.restore(list(store.capture().chunks()))

    def check_replicas(self) -> None:
        """Compare the two stores, which were reloaded at different positions of the log."""
        self._follow(len(self._log))
        if b"".join(self.store.capture().chunks()) != b"".join(self.follower.capture().chunks()):
            raise Violation(2, f"the replicas of group {self.id} differ after the same commands")

    async def wait(
        self, store: StateStore, topics: Sequence[Topic], seconds: float | None, check: Callable[[], None] | None = None
    ) -> bool:
        """Return whether a topic changes in time. With `check`, this is a query at the leader, which raises `NoLeader`."""
        changed = Future(self._environment)
        watch = store.watches.watch(topics)
        watch.on_fire(partial(changed.set, True))
        if seconds is not None:
            self._environment.call_later(seconds, partial(changed.set, False))
        if check is not None:
            self.waiting[changed] = check
        try:
            return bool(await changed)
        finally:
            watch.cancel()
            self.waiting.pop(changed, None)
