"""Clients that read and write keys and the catalog all the time, with every verb and in every mode of consistency.

They share a few directories, whose model is in `invariants/directories.py`. They go on to a new one when a directory has many
requests or several writes without a response, so that the search for an order stays short.
"""

import asyncio
import base64
import contextlib
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final
from unittest import mock

from dnslib import RCODE

from discovery.http.fastpath.cached_queries import FastPath
from discovery.http.fastpath.response_cache import CachedResponse
from tests.robustness.simulation.fleet.faults.links_and_processes import Faults
from tests.robustness.simulation.fleet.fleet import REFUSED, Fleet, Machine, Response
from tests.robustness.simulation.fleet.invariants.directories import CATALOG, READS, Directory, Request, Shown, Verb
from tests.robustness.simulation.fleet.steps import fault, operation

from .background import Background

_NODE: Final = "clients"
"""Node of the sessions for locks. They never end."""
_KEYS: Final = ("a", "a", "ab", "s/c", "s/d")
_TREES: Final = ("", "", "", "a", "s/")
_PLAIN_WRITES: Final = ("set", "set", "set", "set", "cas", "cas", "cas", "delete", "delete-cas", "delete-tree", "lock", "unlock")
_KEY_READS: Final = tuple(name for name in READS if name not in ("find", "lookup"))
_CATALOG_VERBS: Final = ("get", "set", "set", "cas", "delete", "delete-cas")
_MODES: Final = ("", "", "", "consistent", "consistent", "stale", "max_stale=2s")
_STALE_MODES: Final = ("stale", "cached", "index=")
_MAX_REQUESTS: Final = 50
_MAX_OPEN_WRITES: Final = 3
_SLOW_SECONDS: Final = 0.25
_WAKE_SECONDS: Final = 1.5
"""Time in which a blocking query must return after a change. It waits twice as long for one."""
_ELECTION_SECONDS: Final = 3.0

Decode = Callable[[Response], list[Shown] | None]


class Clients(Background):
    situations = (
        *("read beside a change of leader", "read during a fault", "cached response", "batched reads", "stale read"),
        *("shared blocking query", "refused comparison", "deleted tree", "write without a response", "lookup over UDP"),
        *("transaction", "transaction on the catalog", "transaction that was rolled back"),
        "leader that hears nothing while it writes",
    )
    pause_seconds = 0.45

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._directories: list[Directory] = []
        """Those that `check_history` has not seen yet."""
        self._current: dict[tuple[str, bool], Directory] = {}
        self._sessions: list[str] = []
        self._leader = b""
        self._read_times: deque[float] = deque(maxlen=100)
        self._spy = contextlib.ExitStack()

    def prepare(self) -> None:
        super().prepare()
        fleet, server, count_hit = self.fleet, self.fleet.servers[0], FastPath.count_hit
        fleet.call(server, "PUT", "/v1/catalog/register", {"Node": _NODE, "Address": "192.0.2.7"})
        self._sessions = [fleet.call(server, "PUT", "/v1/session/create", {"Node": _NODE, "Checks": []})["ID"] for _ in range(2)]

        def count_cached(fast_path: FastPath, cached: CachedResponse) -> None:
            self.count("cached response")
            count_hit(fast_path, cached)

        # A response does not show whether it is from the cache.
        self._spy.enter_context(mock.patch.object(FastPath, "count_hit", count_cached))

    def close(self) -> None:
        self._spy.close()

    @operation(3)
    def hurry_clients(self, rng: random.Random) -> None:
        """Start many requests within a moment, so that they overlap with each other and with the next step."""
        for _ in range(rng.choice([3, 8])):
            self.begin(self.act())
            self.fleet.sleep(rng.choice([0, 0.001, 0.02]))

    @fault(2)
    def depose_writing_leader(self, rng: random.Random) -> bool:
        """Let a leader hear nothing while it sends writes. Its successor commits them, so nothing may repeat them."""
        fleet = self.fleet
        leader = fleet.find_leader()
        if leader not in fleet.list_sound():
            return False
        silence = partial(fleet.back_end.links.silence, both_ways=False)
        fleet.find_part(Faults).separate(leader, [], lambda own, others: silence(others, own))
        deafness = fleet.faults[-1]
        for prefix in fleet.prefixes:
            directory = Directory(f"{prefix}work{fleet.tick()}/", False, False)
            self._directories.append(directory)
            self.begin(self._write(directory, Verb("cas", "a"), leader))
            self.begin(self._write(directory, Verb("set", "ab"), leader))
        fleet.sleep(rng.choice([1.5, 3]))
        successor = fleet.find_leader()
        works = successor is not leader and fleet.request(successor, "GET", "/v1/catalog/nodes?consistent", timeout=0.1).status
        self.count("leader that hears nothing while it writes", works == 200)
        fleet.end_fault(deafness)
        return True

    # --- What clients do ---------------------------------------------------------------------------------------------

    async def act(self) -> None:
        actions: dict[Callable[[Directory], Awaitable[object]], float] = {
            self._write: 4,
            self._transact: 6,
            self._read_once: 1.5,
            self._list_after_deletion: 1,
            self._read_around_write: 1.5,
            self._read_everywhere: 1,
            self._read_together: 0.5,
            self._watch_together: 0.7,
            self._follow_leader: 3 * self.fleet.is_disturbed,
        }
        await self.rng.choices(list(actions), list(actions.values()))[0](self._pick_directory())

    def _pick_directory(self) -> Directory:
        fleet = self.fleet
        place = (fleet.prefixes[0], True) if self.rng.random() < 0.25 else (self.rng.choice(fleet.prefixes), False)
        requests = self._current[place].requests if place in self._current else []
        open_writes = sum(each.returned == math.inf and not each.is_read for each in requests)
        if place not in self._current or len(requests) >= _MAX_REQUESTS or open_writes >= _MAX_OPEN_WRITES:
            is_exact = place[0] == fleet.prefixes[0] and not fleet.has_range
            self._current[place] = Directory(f"{place[0]}work{fleet.tick()}/", place[1], is_exact)
            self._directories.append(self._current[place])
        return self._current[place]

    def _draw_verb(self, directory: Directory, names: Sequence[str], keys: Sequence[str] = _KEYS) -> Verb:
        name = self.rng.choice(names)
        key = self.rng.choice(_TREES if name.endswith("-tree") else keys)
        session = self._sessions[self.rng.random() < 0.25] if name in ("lock", "unlock", "check-session") else ""
        return Verb(name, key, directory.seen.get(key, (0, 0))[0] if self.rng.random() < 0.85 else 0, session)

    def _draw_read(self, directory: Directory, mode: str | None = None) -> tuple[Verb, str]:
        """Return what to read, and the query string."""
        rng = self.rng
        mode = rng.choice(_MODES) if mode is None else mode
        if directory.has_catalog and rng.random() < 0.6:
            return Verb("lookup", ""), rng.choice([mode, mode, "cached", "dns", "dns"])
        form = rng.choice(["", "", "", "raw", "recurse", "recurse", "keys", "keys&separator=/"])
        verb = Verb("find", rng.choice(_KEYS)) if form in ("", "raw") else Verb("get-tree", rng.choice(_TREES))
        return verb, "&".join(filter(None, [form, mode]))

    async def _read_once(self, directory: Directory) -> None:
        await self._read(directory, self.rng.choice(self.fleet.machines), *self._draw_read(directory))

    async def _read_around_write(self, directory: Directory) -> None:
        """Fill the caches of an agent, change the data, and read it again."""
        machine, (verb, query) = self.rng.choice(self.fleet.machines), self._draw_read(directory)
        for _ in range(2):
            await self._read(directory, machine, verb, query)
        await self._change(directory, verb)
        await self._read(directory, machine, verb, query)

    async def _list_after_deletion(self, directory: Directory) -> None:
        key = self.rng.choice(_KEYS)
        await self._write(directory, Verb("set", key))
        deletion = Verb(self.rng.choice(["delete", "delete-tree"]), key)
        await (self._write(directory, deletion) if self.rng.random() < 0.6 else self._transact(directory, [deletion]))
        await self._read(directory, self.fleet.pick(self.rng), Verb("get-tree", ""), self.rng.choice(["recurse", "keys"]))

    async def _read_everywhere(self, directory: Directory) -> None:
        """Read a change at once at all servers. One may be paused or cut off, and still take itself for the leader."""
        verb, query = self._draw_read(directory, self.rng.choice(["", "", "consistent"]))
        await self._change(directory, verb)
        await asyncio.gather(*(self._read(directory, server, verb, query) for server in self.fleet.servers))

    async def _read_together(self, directory: Directory) -> None:
        """Write and then read several keys at one moment, so that the agent executes them together."""
        machine, mode, keys = self.fleet.pick(self.rng), self.rng.choice(["", "consistent", "stale"]), _KEYS[1:4]
        await asyncio.gather(*(self._write(directory, Verb("set", key), machine) for key in keys[:2]))
        await asyncio.gather(*(self._read(directory, machine, Verb("find", key), mode) for key in keys))
        self.count("batched reads")

    async def _watch_together(self, directory: Directory) -> None:
        """Wake identical blocking queries by a write or a deletion."""
        machine, mode = self.fleet.pick(self.rng), self.rng.choice(["", "&stale", "&consistent"])
        verb, form = self.rng.choice([(Verb("find", "a"), ""), (Verb("get-tree", ""), "recurse"), (Verb("get-tree", ""), "keys")])
        await self._write(directory, Verb("set", "a"))
        first = await self._read(directory, machine, verb, form + mode)
        if not any(row["Key"] == "a" for row in first.shown or ()):
            return
        query = f"{form}{mode}&index={first.index}&wait={2 * _WAKE_SECONDS}s"
        watchers = asyncio.gather(*(self._read(directory, machine, verb, query) for _ in range(2)))
        await asyncio.sleep(self.rng.choice([0, 0.05]))
        await self._write(directory, self.rng.choice([Verb("set", "a"), Verb("delete", "a"), Verb("delete-tree", "")]))
        deadline = self.fleet.now() + _WAKE_SECONDS
        requests = await watchers
        if self.fleet.now() > deadline or any(each.index <= first.index for each in requests):
            self.complain(f"a blocking query has not returned with a change: {requests}")
        self.count("shared blocking query", all(each.index > first.index for each in requests))

    async def _follow_leader(self, directory: Directory) -> None:
        response = await self.fleet.pick(self.rng).send("GET", "/v1/status/leader", timeout=0.5)
        if response.status == 200 and response.json() and response.body != self._leader:
            beside = sum(time > self.fleet.now() - _ELECTION_SECONDS for time in self._read_times)
            self.count("read beside a change of leader", beside * bool(self._leader))
            self._leader = response.body
            self._read_times.clear()
            await self._read_everywhere(directory)

    async def _change(self, directory: Directory, read: Verb) -> None:
        """Try to change what `read` returns."""
        if read.name == "lookup":
            await self._transact(directory, [Verb("set", name) for name in CATALOG])
        else:
            key = read.key if read.name == "find" else self.rng.choice([key for key in _KEYS if key.startswith(read.key)])
            await self._write(directory, Verb(self.rng.choice(["set", "set", "set", "delete", "delete-tree"]), key))

    # --- Requests ----------------------------------------------------------------------------------------------------

    def _add_request(self, directory: Directory, verbs: Sequence[Verb], query: str = "") -> Request:
        request = Request(verbs, len(directory.requests) + 1, self.fleet.tick())
        request.is_stale = any(word in query for word in _STALE_MODES)
        directory.requests.append(request)
        return request

    async def _send(
        self, directory: Directory, request: Request, machine: Machine, method: str, path: str, body: object, decode: Decode
    ) -> None:
        """Send a request, and record its response. One with an error keeps its unknown outcome."""
        started, sent = self.fleet.now(), f"{method} {path} {request.verbs if body else ''} on {machine}"
        request.text = sent
        response = await machine.send(method, f"/v1/{path}", body)
        request.text = f"{sent} at {started:.3f}: {response.status}, index {response.state_index}, "
        if response.status not in (200, 404 if method == "GET" else 409):
            request.text += repr(response.body[:200])
            assert response.status in (403, 429) or not 0 < response.status < 500, request.text
            self.complain(f"a request fails without a fault: {request.text}")
            request.verbs = () if response.status == REFUSED else request.verbs
            self.count("write without a response", not request.is_read)
            return
        request.returned, request.is_slow = self.fleet.tick(), self.fleet.now() > started + _SLOW_SECONDS
        request.shown = decode(response)
        request.text += f"refused {request.failed} {response.body[:300]!r}" if request.failed else str(request.shown)
        for row in request.shown or ():
            if row.get("Value") and "ModifyIndex" in row:
                directory.seen[row["Key"]] = row["Value"], row["ModifyIndex"]
        if request.is_read and request.is_stale:
            self.count("stale read")
        elif request.is_read:
            self.count("read during a fault", bool(self.fleet.faults))
            self._read_times.append(self.fleet.now())

    async def _read(self, directory: Directory, machine: Machine, verb: Verb, query: str) -> Request:
        if verb.name == "lookup":
            return await (self._resolve(directory, machine) if query == "dns" else self._look_up(directory, machine, query))
        request = self._add_request(directory, [verb], query)
        request.separator = "/" * ("separator" in query)

        def decode(response: Response) -> list[Shown]:
            request.index = response.state_index
            assert request.index, f"a read has no index: {request.text}"
            if response.status == 404:
                return []
            if "raw" in query:
                return [{"Value": int(response.body)}]
            if "keys" in query:
                return [{"Key": key.removeprefix(directory.path)} for key in response.json()]
            rows = [_decode_row(directory, "KV", entry) for entry in response.json()]
            assert verb.name != "find" or request.index == rows[0]["ModifyIndex"], f"{request.text}{rows}"
            return rows

        path = f"kv/{directory.path}{verb.key}?{query.removeprefix('&')}".removesuffix("?")
        await self._send(directory, request, machine, "GET", path, None, decode)
        return request

    async def _look_up(self, directory: Directory, machine: Machine, query: str) -> Request:
        request = self._add_request(directory, [Verb("lookup", "")], query)
        # A client agent may answer from its view of the service (docs/reference/http-api.md).
        request.is_stale |= not (machine.is_server or query == "consistent")

        def decode(response: Response) -> list[Shown]:
            rows = [
                pair
                for entry in response.json()
                for pair in (("Node", entry["Node"]), ("Service", entry["Service"]), *(("Check", c) for c in entry["Checks"]))
            ]
            return [_decode_row(directory, kind, row) for kind, row in rows]

        await self._send(directory, request, machine, "GET", f"health/service/{_name(directory)}?{query}", None, decode)
        return request

    async def _resolve(self, directory: Directory, machine: Machine) -> Request:
        request = self._add_request(directory, [Verb("find", "Service")], "stale")
        answer = await machine.resolve(f"{_name(directory)}.service.consul", "SRV")
        if answer is None or answer.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
            self.complain(f"DNS on {machine} fails without a fault: {answer}")
        else:
            request.returned, request.shown = self.fleet.tick(), [{"Value": record.rdata.port} for record in answer.rr]
            request.text = f"DNS on {machine}: {request.shown}"
            self.count("lookup over UDP")
        return request

    async def _write(self, directory: Directory, verb: Verb | None = None, machine: Machine | None = None) -> None:
        """Send a plain write. Only one without a query string takes the fast path."""
        has_flags, verb = verb is None and self.rng.random() < 0.5, verb or self._draw_verb(directory, _PLAIN_WRITES)
        request, is_deletion = self._add_request(directory, [verb]), verb.name.startswith("delete")
        request.flags = request.number * (has_flags and not is_deletion)
        conditions = {"lock": f"acquire={verb.session}", "unlock": f"release={verb.session}", "delete-tree": "recurse"}
        conditions |= dict.fromkeys(["cas", "delete-cas"], f"cas={_find_index(directory, verb)}")
        query = "&".join(filter(None, [conditions.get(verb.name), f"flags={request.flags}" if request.flags else None]))

        def decode(response: Response) -> None:
            request.failed = [] if response.json() else [0]
            self.count("refused comparison", bool(request.failed) and verb.name.endswith("cas"))
            self.count("deleted tree", verb.name == "delete-tree")

        method, body = ("DELETE", None) if is_deletion else ("PUT", request.number)
        path = f"kv/{directory.path}{verb.key}?{query}".removesuffix("?")
        await self._send(directory, request, machine or self.fleet.pick(self.rng), method, path, body, decode)

    def _draw_transaction(self, directory: Directory) -> list[Verb]:
        rng = self.rng
        is_read = rng.random() < 0.2
        names = ("get-tree", "get-or-empty", *_KEY_READS) if is_read else ("set",) * 8 + _PLAIN_WRITES + _KEY_READS
        verbs = [self._draw_verb(directory, names) for _ in range(rng.randint(1, 2 if directory.has_catalog else 4))]
        if directory.has_catalog:
            whole = [Verb("get" if is_read else "set", name) for name in CATALOG]
            verbs += whole if is_read or rng.random() < 0.5 else []
            for _ in range(0 if is_read else rng.randint(1, 2)):
                verbs.insert(rng.randint(0, len(verbs)), self._draw_verb(directory, _CATALOG_VERBS, CATALOG))
        return verbs

    async def _transact(self, directory: Directory, verbs: Sequence[Verb] = ()) -> None:
        verbs = verbs or self._draw_transaction(directory)
        query = self.rng.choice(["", "consistent", "stale"]) if all(verb.name in READS for verb in verbs) else ""
        request = self._add_request(directory, verbs, query)
        request.flags = request.number

        def decode(response: Response) -> list[Shown] | None:
            reply = response.json()
            request.failed = [error["OpIndex"] for error in reply["Errors"] or ()]
            assert bool(request.failed) == (response.status == 409), f"{request.text}{reply}"
            if request.failed:
                is_undone = any(verb.name not in READS for number, verb in enumerate(verbs) if number not in request.failed)
                self.count("transaction that was rolled back", is_undone)
                return None
            self.count("transaction on the catalog" if any(verb.key in CATALOG for verb in verbs) else "transaction")
            return [_decode_row(directory, *pair) for result in reply["Results"] or () for pair in result.items() if pair[1]]

        body = [_encode_verb(directory, verb, request.number) for verb in verbs]
        await self._send(directory, request, self.fleet.pick(self.rng), "PUT", f"txn?{query}", body, decode)

    # --- Checks ------------------------------------------------------------------------------------------------------

    def on_restore(self, state: None, called: int, is_certain: bool) -> None:
        for directory in self._directories:
            directory.end = min(directory.end, called)
        self._current.clear()

    def check_converged(self) -> None:
        """Check that no cache keeps an old response, by repeating some of the stale reads."""
        for directory in self._current.values():
            lookups = [f"health/service/{_name(directory)}?"] * directory.has_catalog
            for path in (f"kv/{directory.path}?recurse&", *lookups):
                current = self.fleet.request(self.fleet.servers[0], "GET", f"/v1/{path}consistent")
                for machine in self.fleet.machines:
                    stale = self.fleet.request(machine, "GET", f"/v1/{path}stale")
                    assert stale.status == current.status, f"{path}stale on {machine} returns {stale} instead of {current}"
                    assert stale.json() == current.json(), f"{path}stale on {machine} returns {stale} instead of {current}"

    def check_history(self) -> None:
        for directory in self._directories:
            # A write that was lost in the meantime is missing now.
            for verb, query in [(Verb("get-tree", ""), "recurse&"), *[(Verb("lookup", ""), "")] * directory.has_catalog]:
                self.fleet.run(self._read(directory, self.fleet.servers[0], verb, f"{query}consistent"))
            directory.check()
        self._directories.clear()
        self._current.clear()


def _name(directory: Directory) -> str:
    """Return the name of the node, service and check of a directory."""
    return directory.path.split("/")[-2]


def _find_index(directory: Directory, verb: Verb) -> int:
    return directory.seen[verb.key][1] if verb.expected else 0


def _encode_verb(directory: Directory, verb: Verb, version: int) -> dict[str, object]:
    name, index = _name(directory), _find_index(directory, verb)
    if verb.key not in CATALOG:
        entry = {"Key": directory.path + verb.key, "Value": base64.b64encode(b"%d" % version).decode(), "Flags": version}
        return {"KV": {"Verb": verb.name, "Index": index, "Session": verb.session, **entry}}
    rows: dict[str, dict[str, object]] = {
        "Node": {"Node": name, "Address": "192.0.2.8", "Meta": {"version": str(version)}},
        "Service": {"ID": name, "Service": name, "Port": version},
        "Check": {"Node": name, "CheckID": name, "Name": name, "ServiceID": name, "Status": "passing", "Output": str(version)},
    }
    node = {"Node": name} if verb.key == "Service" else {}
    return {verb.key: {"Verb": verb.name, verb.key: rows[verb.key] | {"ModifyIndex": index}, **node}}


def _decode_row(directory: Directory, kind: str, row: dict[str, Any]) -> Shown:
    shown = {name: row[name] for name in ("CreateIndex", "ModifyIndex", "Flags", "LockIndex") if name in row}
    if kind == "KV":
        version = int(base64.b64decode(row["Value"] or "") or 0)
        return shown | {"Key": row["Key"].removeprefix(directory.path), "Value": version, "Session": row.get("Session", "")}
    version = row["Meta"]["version"] if kind == "Node" else row["Port" if kind == "Service" else "Output"]
    return shown | {"Key": kind, "Value": int(version)}
