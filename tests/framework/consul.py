"""Real Consul agents, and the RPC methods that Consul does not have."""

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from discovery.features.migration.snapshot.releases import Release
from tests.framework.agents import Agent
from tests.framework.installed_programs import find, read_consul_release

CONSUL = find("consul")
RELEASE = Release(*read_consul_release())
IS_OLD = RELEASE < (1, 9)
"""Whether the tests run Consul 1.8.7, as in CI. Otherwise they expect 1.16.4."""
SETTINGS = "disable_update_check = true performance { raft_multiplier = 1 }"
OWN_NAMES: Final = re.compile(
    r"(AgentCommand|Callers|Etcd|External|History|OIDC|Peering|Pod|Range)\.|Catalog\.RegisterMany|KVS\.(Locks|Search)|"
    r"Status\.(Bootstrap|Capture|Delays|Digest|Leave|ReadIndex|Rebuild)|Operator\.State(Compare|Comparison|Repair)|"
    r"PreparedQuery\.ApplySplit|Operator\.(AcceptPrimary|Replication)|ConfigEntry\.(Names|Validate)|Internal\.("
    r"AccessDecisions|Changes|MeshConfiguration|NodeHealth|Permissions|RecentChanges|ServerReports|ServiceHealth|ServiceSummaries|"
    r"(AuthMethod|BindingRule|Policy|Role|Token)(Set|Delete)If|"
    r"APIGateway|ClosedProxies|MeshPeers|Origin|StartRecording|TokenUse|Topology|Usage|(Repeat|Set)?VirtualIPs?|WriteAccess)"
)
"""Methods that no release of Consul has."""


class ConsulAgent(Agent):
    """Real Consul agent with the interface of `Agent`."""

    def command(self) -> list[str]:
        assert CONSUL is not None
        return [
            *(CONSUL, "agent", f"-node={self.name}", f"-bind={self.address}", f"-client={self.address}"),
            *(f"-data-dir={self.data_dir}", "-retry-interval=1s", f"-hcl={SETTINGS}", *self.flags),
        ]


@contextlib.contextmanager
def run_agent(agent: Agent) -> Iterator[Agent]:
    agent.start()
    try:
        yield agent.ready()
    finally:
        agent.kill()


def statuses(agent: Agent) -> dict[str, int]:
    return {member["Name"]: member["Status"] for member in agent.http("GET", "/v1/agent/members")}
