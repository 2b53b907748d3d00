"""A client that changes a small catalog of its own, one row at a time, and compares each list of it with an exact model.

The catalog has two nodes with services, checks, sessions and a lock. A `View` is a path of the API together with the rows that
the model expects there. When a change alters a view, the index of that view must rise, and its blocking queries must return.
After a request with an unknown outcome or a restore, the client begins again with new names.
"""

import asyncio
import copy
import random
from collections import Counter
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Response
from tests.robustness.simulation.fleet.invariants.model import CRITICAL, PASSING

from .background import Background

_TAGS: Final = ("blue", "green")
_WATCHED_VIEWS: Final = 3
_WAKE_SECONDS: Final = 2.0


class _Service(NamedTuple):
    name: str
    tag: str
    port: int


class _Check(NamedTuple):
    """As in Consul, a check keeps the name and the tag that its service had when the check was last written."""

    status: str
    output: str
    service_name: str
    service_tag: str
    service_id: str


class _Session(NamedTuple):
    node: str
    check_id: str
    behavior: str


class View(NamedTuple):
    """`extract` takes the decoded response, and returns what is compared with `rows`."""

    rows: Set[object]
    extract: Callable[[Any], Iterable[object]]


@dataclass
class _Model:
    """Services and checks are stored by node and ID. `lock` is the holder of the key, or None if the key does not exist."""

    name: str
    addresses: dict[str, str] = field(default_factory=dict)
    services: dict[tuple[str, str], _Service] = field(default_factory=dict)
    checks: dict[tuple[str, str], _Check] = field(default_factory=dict)
    sessions: dict[str, _Session] = field(default_factory=dict)
    lock: str | None = None

    @property
    def nodes(self) -> list[str]:
        return [f"{self.name}-node{number}" for number in range(2)]

    @property
    def service_names(self) -> list[str]:
        return [f"{self.name}-service{number}" for number in range(2)]

    def remove_dependents(self) -> None:
        """Remove what has lost its node or service, and end the sessions whose check is missing or critical."""
        self.services = {key: each for key, each in self.services.items() if key[0] in self.addresses}
        self.checks = {
            (node, check_id): check
            for (node, check_id), check in self.checks.items()
            if node in self.addresses and (not check.service_id or (node, check.service_id) in self.services)
        }
        for session_id, session in list(self.sessions.items()):
            if not self.can_have(session):
                self.end_session(session_id)

    def can_have(self, session: _Session) -> bool:
        check = self.checks.get((session.node, session.check_id))
        return session.node in self.addresses and (not session.check_id or (check is not None and check.status != CRITICAL))

    def end_session(self, session_id: str) -> None:
        behavior = self.sessions.pop(session_id).behavior
        if self.lock == session_id:
            self.lock = None if behavior == "delete" else ""

    def list_views(self) -> dict[str, View]:
        """Return the views by their paths, which end with the start of a query string."""
        own = f"node-meta=owner:{self.name}&"
        checks = {(*key, *check[:4]) for key, check in self.checks.items()}
        tags = {each[:2] for each in self.services.values()}
        views = {
            f"catalog/nodes?{own}": View(set(self.addresses.items()), lambda nodes: map(_read_node, nodes)),
            f"catalog/services?{own}": View({*tags}, self._read_tags),
            "catalog/services?": View({*tags}, self._read_tags),
            f"health/state/any?{own}": View({*checks}, _read_checks),
            f"health/state/critical?{own}": View({each for each in checks if each[2] == CRITICAL}, _read_checks),
            f"kv/{self.name}?": View({self.lock} - {None}, lambda entries: [each.get("Session", "") for each in entries or ()]),
        }
        for node in self.nodes:
            rows: set[object] = {(node, self.addresses[node])} if node in self.addresses else set()
            rows |= {(key[1], *service) for key, service in self.services.items() if key[0] == node}
            sessions = {session_id for session_id, session in self.sessions.items() if session.node == node}
            views[f"catalog/node/{node}?"] = views[f"catalog/node-services/{node}?"] = View(rows, _read_node_services)
            views[f"health/node/{node}?"] = View({each for each in checks if each[0] == node}, _read_checks)
            views[f"session/node/{node}?"] = View({*sessions}, lambda found: [each["ID"] for each in found])
        for name in self.service_names:
            views[f"health/checks/{name}?"] = View({each for each in checks if each[4] == name}, _read_checks)
            for query in ("", f"tag={_TAGS[0]}&", "passing&"):
                instances = self._list_instances(name, query)
                views[f"health/service/{name}?{query}"] = View({*instances}, _read_health)
                if query != "passing&":
                    views[f"catalog/service/{name}?{query}"] = View({each[:4] for each in instances}, _read_instances)
        return views

    def _list_instances(self, name: str, query: str) -> list[tuple[object, ...]]:
        instances: list[tuple[object, ...]] = []
        for (node, service_id), service in self.services.items():
            checks = {key[1]: each for key, each in self.checks.items() if key[0] == node and each.service_id in ("", service_id)}
            is_passing = all(check.status == PASSING for check in checks.values())
            if service.name == name and query in ("", f"tag={service.tag}&", "passing&" * is_passing):
                statuses = frozenset((check_id, check.status, check.output) for check_id, check in checks.items())
                instances.append((node, self.addresses[node], service_id, service.port, statuses))
        return instances

    def _read_tags(self, services: dict[str, list[str]]) -> list[object]:
        return [(name, tag) for name in self.service_names for tag in services.get(name, ())]


def _read_node(node: Any) -> tuple[str, str]:
    return node["Node"], node["Address"]


def _read_checks(checks: Any) -> list[object]:
    names = ("Node", "CheckID", "Status", "Output", "ServiceName")
    return [(*(each[name] for name in names), "".join(each["ServiceTags"] or ())) for each in checks]


def _read_node_services(reply: Any) -> list[object]:
    if not reply or not reply["Node"]:
        return []
    services = reply["Services"].values() if isinstance(reply["Services"], dict) else reply["Services"] or ()
    return [_read_node(reply["Node"]), *((each["ID"], each["Service"], *each["Tags"], each["Port"]) for each in services)]


def _read_instances(instances: Any) -> list[object]:
    return [(*_read_node(each), each["ServiceID"], each["ServicePort"]) for each in instances]


def _read_health(entries: Any) -> list[object]:
    return [
        (
            *_read_node(each["Node"]),
            each["Service"]["ID"],
            each["Service"]["Port"],
            frozenset((check["CheckID"], check["Status"], check["Output"]) for check in each["Checks"]),
        )
        for each in entries
    ]


class _Change(NamedTuple):
    """A request with PUT. `is_refused` says that it must fail with an error, and `result` is the body of a lock's response."""

    path: str
    body: object = None
    is_refused: bool = False
    result: bool | None = None


def _draw_change(rng: random.Random, model: _Model, version: int) -> _Change:
    """Apply a random change to the model, and return its request. A new session has no ID yet, so the caller adds it."""
    node = rng.choice([model.nodes[0], *model.nodes])
    service_id, check_id = rng.choice(["first", "first", "second"]), rng.choice(["one", "two"])
    service_ids = [key[1] for key in model.services if key[0] == node]
    check_ids = [key[1] for key in model.checks if key[0] == node]
    weights = {"node": 1, "service": 3, "check": 4, "deletion": 2.5, "session": 3, "lock": 2 * bool(model.sessions)}
    kind = rng.choices(list(weights), list(weights.values()))[0] if node in model.addresses else "node"
    existing = {"Node": node, "SkipNodeUpdate": True}
    match kind:
        case "node":
            address = model.addresses[node] = f"10.0.{version // 250 % 250}.{version % 250 + 1}"
            return _Change("catalog/register", {"Node": node, "Address": address, "NodeMeta": {"owner": model.name}})
        case "service":
            old = model.services.get((node, service_id))
            name = old.name if old and rng.random() < 0.7 else rng.choice(model.service_names)
            new = model.services[node, service_id] = _Service(name, rng.choice(_TAGS), rng.choice([1, version % 60_000]))
            service = {"ID": service_id, "Service": new.name, "Tags": [new.tag], "Port": new.port}
            return _Change("catalog/register", existing | {"Service": service})
        case "check":
            status = rng.choice([PASSING, PASSING, PASSING, "warning", CRITICAL])
            owner, output = rng.choice(["", *service_ids, *service_ids]), rng.choice(["", str(version)])
            model.checks[node, check_id] = _Check(status, output, *model.services.get((node, owner), ("", ""))[:2], owner)
            check = {"CheckID": check_id, "Name": check_id, "ServiceID": owner, "Status": status, "Output": output}
            return _Change("catalog/register", existing | {"Check": check})
        case "session":
            session = _Session(node, rng.choice(["", *check_ids * 3, check_id]), rng.choice(["release", "delete"]))
            fields = {"Node": node, "NodeChecks": [session.check_id] * bool(session.check_id), "Behavior": session.behavior}
            if model.can_have(session):
                model.sessions[""] = session
            return _Change("session/create", fields | {"LockDelay": 0}, is_refused=not model.can_have(session))
        case "lock":
            session_id = rng.choice(list(model.sessions))
            if rng.random() < 0.25:
                model.end_session(session_id)
                return _Change(f"session/destroy/{session_id}")
            model.lock = model.lock or session_id
            return _Change(f"kv/{model.name}?acquire={session_id}", result=model.lock == session_id)
    name, deleted = rng.choice(
        [("", ""), *(("ServiceID", each) for each in service_ids), *(("CheckID", each) for each in check_ids * 2)]
    )
    if name:
        del (model.services if name == "ServiceID" else model.checks)[node, deleted]
    else:
        del model.addresses[node]
    return _Change("catalog/deregister", {"Node": node} | ({name: deleted} if name else {}))


class Catalog(Background):
    situations = ("list of the catalog", "blocking query of the catalog", "session ended by a change of the catalog")
    pause_seconds = 0.4

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._model: _Model | None = None
        self._old_nodes: list[str] = []
        self._is_busy = False
        self._restores = 0
        self._may_be_restored = False
        """Whether a restore without a response can still take effect."""

    def on_restore(self, state: None, called: int, is_certain: bool) -> None:
        self._abandon()
        self._restores += 1
        self._may_be_restored |= not is_certain

    def check_history(self) -> None:
        self._may_be_restored = False
        while self._old_nodes:
            self.fleet.call(self.fleet.servers[0], "PUT", "/v1/catalog/deregister", {"Node": self._old_nodes.pop()})

    def _abandon(self) -> None:
        self._old_nodes += self._model.nodes if self._model else []
        self._model = None

    async def act(self) -> None:
        if self._is_busy or self._may_be_restored:
            return
        self._is_busy, restores = True, self._restores
        try:
            await self._change_once()
        except AssertionError as error:
            self._abandon()
            self.complain(str(error), lambda: self._restores > restores)
        self._is_busy = False

    async def _change_once(self) -> None:
        machine = self.fleet.pick(self.rng)
        # A write that would get no response ends the catalog. It should live through restarts and snapshots instead.
        if self.fleet.is_disturbed and not await self._get(machine, "kv/missing?consistent", 0.5):
            return
        before = self._model = self._model or _Model(f"listed{self.fleet.tick()}")
        after = copy.deepcopy(before)
        change = _draw_change(self.rng, after, self.fleet.tick())
        after.remove_dependents()
        old_views, views = before.list_views(), after.list_views()
        changed = [path for path in views if views[path].rows != old_views[path].rows]
        paths = self.rng.sample(changed, min(len(changed), _WATCHED_VIEWS))
        indexes = dict(zip(paths, await asyncio.gather(*(self._read(path, old_views[path]) for path in paths)), strict=True))
        watchers = {
            path: asyncio.create_task(self._watch(path, index, old_views[path])) for path, index in indexes.items() if index
        }
        try:
            await asyncio.sleep(self.rng.choice([0, 0.02, 0.02]))
            if not await self._send_change(machine, change, after) or self._model is not before:
                self._abandon()
                return
            self._model, views = after, after.list_views()
            self.count("session ended by a change of the catalog", "catalog" in change.path and before.sessions != after.sessions)
            for path in (*paths, self.rng.choice(list(views))):
                index = await self._read(path, views[path])
                assert not index or index > indexes.get(path, 0), f"{change} does not raise the index {index} of {path}"
            await self._check_watchers(watchers, views, change)
        finally:
            for watcher in watchers.values():
                watcher.cancel()

    async def _send_change(self, machine: Machine, change: _Change, after: _Model) -> bool:
        """Return whether the outcome is known."""
        response = await machine.send("PUT", f"/v1/{change.path}", change.body, timeout=3)
        text = f"{change} on {machine}: {response}"
        if response.status != 200:
            is_refusal = b"Missing check" in response.body or b"critical state" in response.body
            assert change.is_refused or not is_refusal, text
            if not is_refusal:
                self.complain(f"a request fails without a fault: {text}")
            return is_refusal
        assert not change.is_refused, text
        assert change.result in (None, response.json()), text
        if "" in after.sessions:
            after.sessions[response.json()["ID"]] = after.sessions.pop("")
        return True

    async def _get(self, machine: Machine, path: str, timeout: float) -> Response | None:
        response = await machine.send("GET", f"/v1/{path}", timeout=timeout)
        if response.status in (200, 404):
            return response
        self.complain(f"{path} on {machine} fails without a fault: {response}")
        return None

    async def _read(self, path: str, view: View) -> int:
        """Check the current rows of a view. Return its index, or 0 without a response."""
        machine = self.fleet.pick(self.rng)
        # A client agent may answer other requests from its view of a service (docs/reference/http-api.md).
        mode = self.rng.choice(["", "consistent"]) if machine.is_server else "consistent"
        if (response := await self._get(machine, path + mode, 3)) is None:
            return 0
        rows = list(view.extract(response.json()))
        assert Counter(rows) == Counter(view.rows), f"{path}{mode} on {machine} has {rows} instead of {view.rows}"
        assert response.state_index, f"{path}{mode} on {machine} has no index"
        self.count("list of the catalog")
        return response.state_index

    async def _watch(self, path: str, index: int, old: View) -> set[object] | None:
        """Return the first rows after `index` that differ from `old`, or None after an error."""
        machine, mode = self.fleet.pick(self.rng), self.rng.choice(["", "stale&", "cached&"])
        while response := await self._get(machine, f"{path}{mode}index={index}&wait=1m", 70):
            if response.state_index > index and (rows := set(old.extract(response.json()))) != old.rows:
                return rows
            index = max(index, response.state_index)
        return None

    async def _check_watchers(
        self, watchers: dict[str, asyncio.Task[set[object] | None]], views: dict[str, View], change: _Change
    ) -> None:
        if watchers:
            await asyncio.wait(watchers.values(), timeout=_WAKE_SECONDS)
        for path, watcher in watchers.items():
            if not watcher.done():
                self.complain(f"{change} does not wake the blocking query of {path}")
            elif (rows := watcher.result()) is not None:
                assert rows == views[path].rows, f"after {change}, the watcher of {path} has {rows} instead of {views[path].rows}"
                self.count("blocking query of the catalog")
