"""Requests about the registration of a proxy with its agent."""

import asyncio
import logging
from typing import Final

from discovery.api_client.client import Client, RequestError
from discovery.telemetry import fields

from .settings import ANY_HOST, Address
from .watches import run_in_thread

_log = logging.getLogger("discovery.cli")

_HEARTBEAT_SECONDS: Final = 10


def run_tcp_checks(client: Client, proxy_id: str) -> None:
    """Run the failing TCP checks of a proxy now, so that it gets connections before their next interval."""
    try:
        for check_id, check in client.get("/v1/agent/checks").json().items():
            if (check["ServiceID"], check.get("Type"), check["Status"]) == (proxy_id, "tcp", "critical"):
                client.put(f"/v1/agent/check/run/{check_id}")
    except RequestError as error:
        # Consul does not have this endpoint.
        _log.debug("checks will run at their next interval", extra=fields(error=error))


class Registration:
    """Service that the proxy registers for itself with the flag `-register`. Its ID, name and check are named as in Consul."""

    def __init__(self, client: Client, service: str, address: Address, suffix: str) -> None:
        self._client = client
        self._id = f"{service}-proxy-{suffix}" if suffix else f"{service}-proxy"
        self._check_id = f"{self._id}-ttl"
        self._definition = {
            "Kind": "connect-proxy",
            "ID": self._id,
            "Name": f"{service}-proxy",
            "Address": "" if address.host in (ANY_HOST, "::") else address.host,
            "Port": address.port,
            "Proxy": {"DestinationServiceName": service},
            "Check": {
                "CheckID": self._check_id,
                "Name": "proxy heartbeat",
                "Status": "passing",
                "TTL": f"{3 * _HEARTBEAT_SECONDS}s",
            },
        }

    async def maintain(self) -> None:
        """Register the proxy periodically, in case the agent has lost it. Deregister it when the task is cancelled."""
        try:
            while True:
                await run_in_thread(self._renew)
                await asyncio.sleep(_HEARTBEAT_SECONDS)
        finally:
            await run_in_thread(self._remove)

    def _renew(self) -> None:
        try:
            self._client.put("/v1/agent/service/register", self._definition)
            self._client.put(f"/v1/agent/check/pass/{self._check_id}")
        except RequestError as error:
            _log.warning("proxy not registered, will retry", extra=fields(error=error, retry_seconds=_HEARTBEAT_SECONDS))

    def _remove(self) -> None:
        try:
            self._client.put(f"/v1/agent/service/deregister/{self._id}")
        except RequestError as error:
            _log.warning("proxy not deregistered, use `services deregister`", extra=fields(id=self._id, error=error))
