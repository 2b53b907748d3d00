"""The pages `/health`, `/livez` and `/readyz`. Source: the responses of etcd 3.5."""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from discovery.features.etcd.api.gateway.replies import PageHandler, Query, Reply
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Backend, is_learner
from discovery.features.etcd.state.errors import EtcdError

type _Check = Callable[[Backend], Awaitable[str]]
"""Function that returns the problem that it finds, or an empty text."""


def _list_alarms(backend: Backend) -> list[str]:
    return [o.ALARM_NAMES[alarm.kind] for alarm in sorted(backend.store.alarms)]


async def _check_corruption(backend: Backend) -> str:
    return "alarm activated: CORRUPT" if "CORRUPT" in _list_alarms(backend) else ""


async def _check_read(backend: Backend, *, is_serializable: bool) -> str:
    try:
        if not is_serializable:
            await backend.barrier()
        backend.store.read_key(o.Range(b"health"))
    except EtcdError as error:
        return str(error)
    return ""


async def _check_voter(backend: Backend) -> str:
    return "not supported for learner" if is_learner(backend) else ""


_CHECKS: Final[Mapping[str, _Check]] = {
    "data_corruption": _check_corruption,
    "serializable_read": partial(_check_read, is_serializable=True),
    "linearizable_read": partial(_check_read, is_serializable=False),
    "non_learner": _check_voter,
}
_PROBES: Final = {"livez": ["serializable_read"], "readyz": list(_CHECKS)}


class Health:
    """Handlers of the pages, and their results for the metrics."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.successes = self.failures = 0
        self.last_results: dict[tuple[str, ...], bool] = {}
        """Whether a check has passed, by its name and probe."""
        self.result_counts: Counter[tuple[str, ...]] = Counter()
        """Number of results by name, status and probe."""

    def list_pages(self) -> dict[str, PageHandler]:
        pages: dict[str, PageHandler] = {"/health": self._serve_health}
        for probe, names in _PROBES.items():
            pages[f"/{probe}"] = partial(self._serve_probe, probe)
            pages |= {f"/{probe}/{name}": partial(self._serve_checks, probe, [name]) for name in names}
        return pages

    async def _serve_health(self, query: Query) -> Reply:
        reason = await self._find_problem(query)
        body = msgspec.json.encode({"health": "false" if reason else "true", "reason": reason})
        if reason:
            self.failures += 1
            return Reply(503, body + b"\n")
        self.successes += 1
        return Reply(200, body)

    async def _find_problem(self, query: Query) -> str:
        for alarm in _list_alarms(self._backend):
            if alarm not in query.get("exclude", ()):
                return f"ALARM {alarm}"
        is_serializable = query.get("serializable", [""])[0] == "true"
        if not (is_serializable or self._backend.has_leader):
            return "RAFT NO LEADER"
        problem = await _check_read(self._backend, is_serializable=is_serializable)
        return f"RANGE ERROR:{problem}" if problem else ""

    async def _serve_probe(self, probe: str, query: Query) -> Reply:
        return await self._serve_checks(probe, [name for name in _PROBES[probe] if name not in query.get("exclude", ())], query)

    async def _serve_checks(self, probe: str, names: list[str], query: Query) -> Reply:
        problems = {name: await _CHECKS[name](self._backend) for name in names}
        report = ""
        for name, problem in problems.items():
            self.last_results[name, probe] = not problem
            self.result_counts[name, "error" if problem else "success", probe] += 1
            report += f"[-]{name} failed: {problem}\n" if problem else f"[+]{name} ok\n"
        if any(problems.values()):
            return Reply(503, f"{report}\n".encode())
        return Reply(200, f"{report}ok\n".encode() if "verbose" in query else b"ok\n")
