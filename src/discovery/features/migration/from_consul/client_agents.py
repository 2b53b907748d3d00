"""Proof that the client agents use the new servers.

Gossip works even if every RPC fails, and a client agent's HTTP API often listens only on its loopback address. So each run of the
command observes the port of its own server. A client agent connects to only one server, so the runs share what they see in keys,
and the coordinator publishes the result.
"""

import base64
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

import psutil

from discovery.api_client.members import read_members
from discovery.base.identifiers import remove_mapped_prefix
from discovery.cli.errors import CommandError
from discovery.features.migration.takeover.decision import PREFIX
from discovery.features.migration.takeover.new_server import NewServer
from discovery.features.migration.takeover.polling import TIMEOUT_SECONDS
from discovery.features.migration.takeover.report import print_detail
from discovery.model.agent import MemberInfo

_OBSERVATIONS: Final = f"{PREFIX}callers/"
_RESULT: Final = f"{PREFIX}result"
_RECEIPTS: Final = f"{PREFIX}received/"
_INTERVAL_SECONDS: Final = 0.5
"""Time for which a connection must stay open. One that either side rejects closes at once."""
_IDLE_SECONDS: Final = 150.0
"""Time to wait for one more client agent. Even an idle one syncs its services within two minutes."""
_SHOWN_AGENTS: Final = 10

type Callers = dict[str, str]
"""Error of the TLS handshake by IP address. It is empty if the agent has a working connection."""


class ClientWatch:
    """Observer of the RPC `port` of one of `size` new servers."""

    def __init__(self, server: NewServer, port: int, size: int) -> None:
        self._server = server
        self._port = port
        self._size = size
        self._connections: set[tuple[str, int]] = set()
        self._callers: Callers = {}
        self._shared: Callers = {}
        self._result: str | None = None

    def coordinate(self, clients: Sequence[MemberInfo]) -> str:
        """Wait for `clients`, and return why some cannot use the new servers, or an empty string. All runs know it afterwards."""
        client = self._server.client
        callers: Callers = {}
        progress_at = time.monotonic()

        def read_callers() -> bool:
            nonlocal progress_at
            self._observe()
            count = len(callers)
            rows = client.get(_OBSERVATIONS, {"recurse": True}, accept=(200, 404))
            for row in rows.json() if rows.status == 200 else ():
                _merge(callers, json.loads(base64.b64decode(row["Value"])))
            progress_at = time.monotonic() if len(callers) > count else progress_at
            return True

        if clients:
            print_detail(f"Waiting for the client agents to use the new servers ({len(clients)} in all).")
        members = read_members(client) + read_members(client, wan=True, empty_on=(500,))
        hosts = {each.addr for each in members} | {each.addr for each in clients}
        while time.monotonic() < progress_at + _IDLE_SECONDS:
            if sum(each.addr not in callers for each in clients) <= len(callers.keys() - hosts):
                break
            self._server.wait_until(read_callers, "a leader")
        stopped = {each.name for each in read_members(client) if each.status != "alive"}
        result = describe_problems([each for each in clients if each.name not in stopped], callers, hosts)
        self._server.wait_until(partial(client.put, _RESULT, result.encode()), "a leader")
        self._confirm()
        self._server.wait_until(
            lambda: len(client.get(_RECEIPTS, {"keys": True}).json()) >= self._size, "the command on the other new servers"
        )
        return result

    def follow(self) -> str:
        """Return the result of `coordinate`."""
        client = self._server.client
        first_seen_at: dict[int, float] = {}

        def read_result() -> bool:
            self._observe()
            if (result := client.get(_RESULT, {"raw": True}, accept=(200, 404))).status == 200:
                self._result = result.body.decode()
                return True
            index = client.get(_OBSERVATIONS, {"keys": True}, accept=(200, 404)).index
            if time.monotonic() > first_seen_at.setdefault(index, time.monotonic()) + _IDLE_SECONDS + TIMEOUT_SECONDS:
                raise CommandError("the coordinator has not reported whether the client agents use the new servers")
            return True

        while self._result is None:
            self._server.wait_until(read_result, "a leader")
        self._confirm()
        return self._result

    def _confirm(self) -> None:
        self._server.wait_until(partial(self._server.client.put, _RECEIPTS + self._server.name, b""), "a leader")

    def _observe(self) -> None:
        """Share which agents have called this server. Raises `RequestError`."""
        time.sleep(_INTERVAL_SECONDS)
        failures = self._server.client.describe_agent()["Stats"].get("tls_failures", {})
        previous = self._connections
        self._connections = {
            (remove_mapped_prefix(each.raddr[0]), each.raddr[1])
            for each in psutil.Process(self._server.pid).net_connections("tcp")
            if each.raddr and each.laddr and each.laddr[1] == self._port and each.status == psutil.CONN_ESTABLISHED
        }
        _merge(self._callers, {host: "" for host, _ in previous & self._connections} | failures)
        if self._callers != self._shared:
            self._server.client.put(_OBSERVATIONS + self._server.name, self._callers)
            self._shared = dict(self._callers)


def _merge(callers: Callers, new: Mapping[str, str]) -> None:
    """Add observations. An agent that has had one working connection can use the servers."""
    callers.update({host: error for host, error in new.items() if callers.get(host) != ""})


def describe_problems(clients: Iterable[MemberInfo], callers: Callers, member_hosts: set[str]) -> str:
    """Return which of `clients` cannot use the new servers, or an empty string."""
    # Behind NAT, or with several interfaces, an agent calls from an address that gossip does not know.
    unknown = {error for host, error in callers.items() if host not in member_hosts}
    default = max(unknown, default=f"no connection in {_IDLE_SECONDS:g} s, read its log")
    problems = [f"{each.name}: {error}" for each in clients if (error := callers.get(each.addr, default))]
    heading = f"not all client agents can use the new servers ({len(problems)} cannot):"
    return "\n  - ".join((heading, *problems[:_SHOWN_AGENTS])) if problems else ""
