"""Our secondary datacenter copies the tokens, policies and roles of a primary one that runs Consul."""

from pathlib import Path

from tests.cluster.test_mesh_datacenters import create_servers
from tests.cluster.test_replication import ACL, check_restore, check_reuse_of_names_and_secrets, run_datacenters
from tests.transport.peers import needs

from .test_consul import ConsulAgent


@needs("consul")
def test_secondary_reaches_the_state_of_a_consul_primary(tmp_path: Path) -> None:
    ours, secondary = create_servers(tmp_path, ACL)
    with run_datacenters(ConsulAgent(tmp_path, ours.name, *ours.flags, address=ours.address), secondary) as agents:
        check_reuse_of_names_and_secrets(*agents)
        check_restore(*agents)
