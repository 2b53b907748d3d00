"""Instances to which the proxy can send the connections for an upstream.

While the agent is unavailable, the proxy uses the last known instances.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Any, NamedTuple

from discovery.api_client.client import Client, Params, RequestError, StatusError
from discovery.model.selection.exclusive import STANDBY
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .settings import Address, Upstream
from .watches import Watch, run_in_thread

_log = RateLimitedLog(logging.getLogger("discovery.cli"))


class Instance(NamedTuple):
    """Address that accepts mTLS for an upstream, and the names that its certificate must have."""

    address: Address
    service: str
    datacenter: str
    weight: int = 1
    """Above 1 only if a prepared query has splits."""


class Instances:
    def __init__(self, client: Client, upstream: Upstream) -> None:
        self._client = client
        self._upstream = upstream
        self._params: Params = {"dc": upstream.datacenter, "stale": True}
        self._known: list[Instance] = []
        self._loaded = asyncio.Event()

    async def find(self) -> list[Instance]:
        """Return the usable instances. Raises `TimeoutError` if the agent has not returned any list yet."""
        if self._upstream.is_query:
            await self._execute_query()
        elif not self._loaded.is_set():
            await asyncio.wait_for(self._loaded.wait(), self._upstream.connect_seconds)
        return self._known

    async def watch(self) -> None:
        """Refresh the instances of a service. Prepared queries cannot block, so `find` executes them for each connection."""
        if self._upstream.is_query:
            return
        path = f"/v1/health/connect/{self._upstream.name}"
        watch = Watch(self._client, path, {**self._params, "passing": 1})
        while True:
            try:
                entries = await watch.read() or await run_in_thread(self._read_with_failed_agent, path)
            except RequestError as error:
                watch.record_failure(error)
                continue
            self._known = [self._parse_instance(entry, self._upstream.name) for entry in entries]
            self._loaded.set()

    def _read_with_failed_agent(self, path: str) -> list[Any]:
        """Return the instances that are unhealthy only because their agent has failed. Their proxies work without the agent."""
        return [
            entry
            for entry in self._client.get(path, self._params).json() or ()
            if entry.get("Exclusive") != STANDBY and all(self._permits(check, entry) for check in entry["Checks"] or ())
        ]

    def _permits(self, check: Mapping[str, Any], entry: Mapping[str, Any]) -> bool:
        if check["Status"] == "passing" or check["CheckID"] == "serfHealth":
            return True
        # An agent that returns after a failure reports its checks as critical until they have run.
        return (
            check.get("Type") == "tcp"
            and not check.get("Output")
            and self._parse_instance(entry, self._upstream.name) in self._known
        )

    async def _execute_query(self) -> None:
        path = f"/v1/query/{self._upstream.name}/execute"
        try:
            result = (await run_in_thread(self._client.get, path, {**self._params, "connect": "true", "weighted": True})).json()
            if result.get("PeerName"):
                _log.warning("prepared query leads to a cluster peer, which only Envoy can call", upstream=self._upstream.name)
            entries = () if result.get("PeerName") else result["Nodes"] or ()
            self._known = [self._parse_instance(entry, result["Service"], is_split="Splits" in result) for entry in entries]
        except RequestError as error:
            _log.warning("prepared query failed", upstream=self._upstream.name, error=error)
            if isinstance(error, StatusError) and error.status == 404:
                self._known = []

    def _parse_instance(self, entry: Mapping[str, Any], requested: str, *, is_split: bool = False) -> Instance:
        node = entry["Node"]
        service = entry["Service"]
        names = {"connect-proxy": (service.get("Proxy") or {}).get("DestinationServiceName"), "terminating-gateway": requested}
        return Instance(
            Address(service.get("Address") or node["Address"], service.get("Port", 0)),
            names.get(service.get("Kind")) or service["Service"],
            node.get("Datacenter") or self._upstream.datacenter,
            max(1, service["Weights"]["Passing"]) if is_split else 1,
        )
