"""Applications that judge an outage by what they see at their own agents, once a second.

`web` runs on all clients. `db` and the holder of a lock run only on the second client.
"""

import json
from collections.abc import Sequence
from typing import Final

from dnslib import RCODE

from tests.framework.agents import Agent, current_back_end
from tests.framework.waiting import until

_LOCK: Final = "/v1/kv/locks/db"


class Applications:
    """Services and a lock holder on `clients`, whose default token must be allowed to write them."""

    def __init__(self, clients: Sequence[Agent]) -> None:
        self.clients = list(clients)
        self.holder = clients[1]
        self.instances = {"web": list(clients), "db": [self.holder]}
        """Agents with a live instance, by service."""
        for name, agents in self.instances.items():
            for agent in agents:
                agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "100h", "Status": "passing"}})
        self.session = self.holder.http("PUT", "/v1/session/create", {"TTL": "30s"})["ID"]
        assert self.holder.http("PUT", f"{_LOCK}?acquire={self.session}") is True
        until(lambda: not self.find_harm(allows_errors=False), "all instances to be in the answers")

    def observe(self, seconds: float, *, allows_errors: bool = False) -> None:
        """Assert for `seconds` that no answer omits a live instance, and that the lock is kept. Only DNS must be available."""
        clock = current_back_end()
        started = clock.now()
        while clock.now() < started + seconds:
            harm = self.find_harm(allows_errors=allows_errors)
            assert not harm, f"after {clock.now() - started:.0f} s: {harm}"
            clock.sleep(1)

    def find_harm(self, *, allows_errors: bool) -> list[str]:
        """Renew the session, look up each service at each running client, and describe the wrong answers."""
        harm = []
        if self.holder.process is not None and _request(self.holder, "PUT", f"/v1/session/renew/{self.session}")[0] == 404:
            harm.append("the lock was lost")
        for client in (each for each in self.clients if each.process is not None):
            for name, agents in self.instances.items():
                live = {agent.address for agent in agents}
                answer = client.dns(f"{name}.service.consul")
                is_excused = allows_errors and answer.header.rcode == RCODE.SERVFAIL
                if not is_excused and not live <= {str(record.rdata) for record in answer.rr}:
                    harm.append(f"DNS at {client.name} omits an instance of {name} ({RCODE[answer.header.rcode]})")
                status, body = _request(client, "GET", f"/v1/health/service/{name}?passing")
                if status == 200 and not live <= {each["Node"]["Address"] for each in json.loads(body)}:
                    harm.append(f"HTTP at {client.name} omits an instance of {name}")
        return harm

    def has_lock(self) -> bool:
        return self.holder.http("GET", _LOCK)[0].get("Session") == self.session


def _request(agent: Agent, method: str, path: str) -> tuple[int, bytes]:
    """Return the status and the body. The status is 0 if the agent does not respond promptly."""
    try:
        status, _, body = agent.status_of(method, path, timeout=0.25)
    except OSError:
        return 0, b""
    return status, body
