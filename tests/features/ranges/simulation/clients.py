"""Clients that write, read, lock and copy keys through the router of an agent."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown, RequestFailed
from discovery.features.ranges.schema.spans import MAIN
from discovery.model import commands as c
from discovery.model.records import DirEntry, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.syntax.duration import Nanoseconds

from .agent import Agent
from .environment import Violation
from .history import Histories, Operation, Values
from .invariants import Invariants
from .keys import ALL_KEYS, DATA_KEYS, KEY_GROUPS, LOCK_KEYS, WIDE_TREES
from .leader import RETRY_SECONDS
from .network import Network
from .scheduler import Sleep

_MAX_PAUSE_SECONDS: Final = 0.3
_LONG_WAIT_NS: Final = 600 * 10**9
"""Wait of a blocking query. It is longer than a run, so that no timeout hides a missing wake-up."""


class Client:
    """Base of all clients. Each read is checked against the versions of its keys."""

    def __init__(self, network: Network, invariants: Invariants, histories: Histories) -> None:
        self.agent = Agent(network)
        self._network, self._invariants, self._histories = network, invariants, histories
        self._environment, self._rng = network.environment, network.environment.rng

    async def _execute(self, method: Method[Any, Any], request: Any) -> Any:
        reply = await self.agent.router.execute(method, request)
        self._environment.counters[f"{method} done"] += 1
        return reply

    def _list_oldest(self, prefix: str, *, is_stale: bool) -> dict[str, int]:
        positions = self._invariants.list_positions(prefix)
        return dict.fromkeys(positions, 0) if is_stale else positions

    async def read(self, key: str, *, is_stale: bool = False, index: int = 0) -> tuple[int, list[DirEntry]]:
        """Read one of `ALL_KEYS`, or list any other prefix."""
        called, oldest = self._environment.step, self._list_oldest(key, is_stale=is_stale)
        request = r.KeyRequest(key=key, allow_stale=is_stale, min_query_index=index, max_query_time=Nanoseconds(_LONG_WAIT_NS))
        reply = await self._execute(methods.KVS_GET if key in ALL_KEYS else methods.KVS_LIST, request)
        entries = reply.entries or []
        self._environment.note("read", repr(key), "stale" if is_stale else "default", "after", index, "->", reply.index)
        self._invariants.check_entries(oldest, reply.index, entries)
        if not is_stale:
            values: Values = dict.fromkeys(oldest) | {entry.key: entry.value for entry in entries}
            self._histories.add(Operation(called, values, returned=self._environment.step))
        return reply.index, entries

    def _create_value(self) -> bytes:
        self._environment.counters["values"] += 1
        return b"%d" % self._environment.counters["values"]

    def _choose_key_group(self) -> str:
        """Return a key group, most often one that is moving."""
        moves = self._network.groups[MAIN].state.table.moves
        moving = [group for group in KEY_GROUPS if any(group in move.span for move in moves)]
        return self._rng.choice(moving if moving and self._rng.random() < 0.7 else KEY_GROUPS)

    async def _repeat(self, actions: dict[Callable[[], Awaitable[object]], int]) -> None:
        """Run actions, each as often as its weight says, until the faults end."""
        while self._environment.has_faults:
            with suppress(DiscoveryError):
                await self._rng.choices(list(actions), list(actions.values()))[0]()
            await Sleep(self._rng.random() * _MAX_PAUSE_SECONDS)


class DataClient(Client):
    async def run(self) -> None:
        actions: dict[Callable[[], Awaitable[object]], int] = {
            self._set: 10, self._delete: 4, self._compare_and_set: 3, self._transact: 4, self._delete_tree: 1, self._read_any: 5,
            self._list_keys: 1,
        }  # fmt: skip
        await self._repeat(actions)

    def _choose_key(self) -> str:
        return self._rng.choice(DATA_KEYS[self._choose_key_group()])

    async def _write(self, method: Method[Any, Any], request: Any, written: Values, expected: Values | None = None) -> None:
        operation = Operation(self._environment.step, expected or {}, written)
        try:
            reply = await self._execute(method, request)
            operation.succeeded = not reply.errors if method == methods.TXN_APPLY else reply
            operation.returned = self._environment.step
        except NoLeader:
            # Agents repeat such a write, so it must not have been executed.
            return
        except OutcomeUnknown, RequestFailed:
            self._environment.counters["writes with unknown outcome"] += 1
        self._histories.add(operation)

    async def _set(self) -> None:
        key, value = self._choose_key(), self._create_value()
        await self._write(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=DirEntry(key=key, value=value)), {key: value})

    async def _delete(self) -> None:
        key = self._choose_key()
        await self._write(methods.KVS_APPLY, r.KVSRequest(op="delete", dir_ent=DirEntry(key=key)), {key: None})

    async def _delete_tree(self) -> None:
        prefix = self._rng.choice((self._choose_key_group(), *WIDE_TREES))
        deleted: Values = {key: None for key in ALL_KEYS if key.startswith(prefix)}
        await self._write(methods.KVS_APPLY, r.KVSRequest(op="delete-tree", dir_ent=DirEntry(key=prefix)), deleted)

    async def _read_for_update(self, key: str) -> tuple[DirEntry, Values]:
        """Return a new entry with the current modify index, and the value that this index stands for."""
        _, entries = await self.read(key)
        old = entries[0] if entries else DirEntry()
        return DirEntry(key=key, value=self._create_value(), modify_index=old.modify_index), {key: old.value}

    async def _compare_and_set(self) -> None:
        new, expected = await self._read_for_update(self._choose_key())
        await self._write(methods.KVS_APPLY, r.KVSRequest(op="cas", dir_ent=new), {new.key: new.value}, expected)

    async def _transact(self) -> None:
        """Change both keys of a key group. The condition comes last, so that a failure has to undo the first change."""
        first, second = self._rng.sample(DATA_KEYS[self._choose_key_group()], 2)
        new, expected = await self._read_for_update(second)
        value = self._rng.choice((self._create_value(), None))
        ops = [r.TxnKVOp("set" if value else "delete", DirEntry(key=first, value=value)), r.TxnKVOp("cas", new)]
        request = r.TxnRequest(ops=[r.TxnOp(kv=op) for op in ops])
        await self._write(methods.TXN_APPLY, request, {first: value, second: new.value}, expected)

    async def _read_any(self) -> None:
        key = self._rng.choice((self._choose_key(), self._choose_key_group(), self._rng.choice(WIDE_TREES)))
        await self.read(key, is_stale=self._rng.random() < 0.3)

    async def _list_keys(self) -> None:
        prefix, separator, is_stale = self._rng.choice(WIDE_TREES), self._rng.choice(("", "/")), self._rng.random() < 0.3
        oldest = self._list_oldest(prefix, is_stale=is_stale)
        reply = await self._execute(
            methods.KVS_LIST_KEYS, r.KeyListRequest(prefix=prefix, seperator=separator, allow_stale=is_stale)
        )
        self._invariants.check_names(oldest, reply.index, reply.keys or [], prefix, separator)


class LockClient(Client):
    """Client with one session at a time. It goes on using a session that has ended, as a client does that has not noticed."""

    _session = Session()

    async def run(self) -> None:
        actions: dict[Callable[[], Awaitable[object]], int] = {self._lock: 8, self._unlock: 1, self._replace_session: 3}
        await self._repeat(actions)

    async def _propose(self, command: Any) -> None:
        await self._network.call(MAIN, lambda main: main.propose(command), is_write=True)

    async def _replace_session(self) -> None:
        number, behavior = int(self._create_value()), self._rng.choice(("release", "delete"))
        delay_ns = self._rng.choice((0, 0, 10**9))
        session = Session(id=f"{number:08}-0000-0000-0000-{0:012}", node=f"n{number}", behavior=behavior, lock_delay=delay_ns)
        await self._propose(c.Register(r.RegisterRequest(node=session.node, address="127.0.0.1")))
        await self._propose(c.SessionChange(r.SessionRequest(op="create", session=session)))
        self._environment.start(self._end_later(session))
        self._session = session
        await self._lock()

    async def _end_later(self, session: Session) -> None:
        await Sleep(self._rng.random() * 2 if self._rng.random() < 0.7 else 6 * self._environment.draw_latency())
        command = self._rng.choice(
            (
                c.SessionChange(r.SessionRequest(op="destroy", session=session)),
                c.Deregister(r.DeregisterRequest(node=session.node)),
            )
        )
        with suppress(DiscoveryError):
            await self._propose(command)

    async def _lock(self) -> None:
        if not self._session.id:
            return await self._replace_session()
        key, session_id = self._invariants.keys[self._choose_key_group() + "lock"], self._session.id
        ended = self._invariants.ended_at
        had_ended, before = session_id in ended, key.entry if key.holder in ended else None
        entry = DirEntry(key=key.name, value=self._create_value(), session=session_id)
        if self._rng.random() < 0.7:
            result = await self._execute(methods.KVS_APPLY, r.KVSRequest(op="lock", dir_ent=entry))
        else:
            reply = await self._execute(methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(kv=r.TxnKVOp("lock", entry))]))
            result = not reply.errors if isinstance(reply, r.TxnResponse) else reply
        if result is True and had_ended:
            raise Violation(5, f"session {session_id} has locked {key.name}, but had ended before the request")
        if result is False and before is not None and key.entry is before and session_id not in ended:
            raise Violation(5, f"a lock was refused because of {before}, whose session had ended before the request")
        self._environment.counters["locks acquired"] += result is True
        return None

    async def _unlock(self) -> None:
        held = [key for key in LOCK_KEYS if self._session.id and self._invariants.keys[key].holder == self._session.id]
        for key in held[:1]:
            entry = DirEntry(key=key, value=self._create_value(), session=self._session.id)
            await self._execute(methods.KVS_APPLY, r.KVSRequest(op="unlock", dir_ent=entry))


class Copier(Client):
    """Client that copies a prefix with blocking queries. Like consul-replicate, it skips entries that are not above its index."""

    def __init__(self, network: Network, invariants: Invariants, histories: Histories, prefix: str) -> None:
        super().__init__(network, invariants, histories)
        self._prefix = prefix
        self._index = 0
        self._copy: dict[str, DirEntry] = {}

    async def run(self) -> None:
        is_stale = self._rng.random() < 0.3
        while True:
            with suppress(DiscoveryError):
                index, entries = await self.read(self._prefix, is_stale=is_stale, index=self._index)
                if index > self._index:
                    changed = {entry.key: entry for entry in entries if entry.modify_index > self._index}
                    kept = {entry.key: self._copy[entry.key] for entry in entries if entry.key in self._copy}
                    self._index, self._copy = index, kept | changed
            await Sleep(self._rng.random() * 3 * RETRY_SECONDS)

    def needs_tombstones(self) -> bool:
        """Return whether there is a deletion that the client has not seen yet."""
        keys = (key for key in self._invariants.keys.values() if key.name.startswith(self._prefix))
        return any(index > self._index and entry is None for key in keys for index, entry in key.versions)

    def list_unfinished(self) -> list[Violation]:
        keys = self._invariants.keys
        expected = {name: key.entry for name, key in keys.items() if name.startswith(self._prefix) and key.entry}
        if self._copy == expected:
            return []
        return [Violation(4, f"the copy of {self._prefix!r} at index {self._index} is {self._copy}; expected {expected}")]
