"""Our secondary datacenter copies the tokens, policies and roles of a primary one that runs Consul."""

from pathlib import Path

from tests.framework.consul import ConsulAgent
from tests.framework.installed_programs import needs
from tests.framework.operations.datacenters import (
    ACL,
    REPLACED,
    check_copies_survive_until_the_restore,
    check_restore,
    check_reuse_of_names_and_secrets,
    create_servers,
    operate,
    read_roots,
    rebuild,
    run_datacenters,
    started,
    wait_for_same_root,
)
from tests.framework.waiting import until


@needs("consul")
def test_secondary_reaches_the_state_of_a_consul_primary(tmp_path: Path) -> None:
    ours, secondary = create_servers(tmp_path, ACL)
    with run_datacenters(ConsulAgent(tmp_path, ours.name, *ours.flags, address=ours.address), secondary) as agents:
        check_reuse_of_names_and_secrets(*agents)
        check_restore(*agents)


@needs("consul")
def test_secondary_keeps_its_copies_of_a_rebuilt_consul_primary(tmp_path: Path) -> None:
    ours, secondary = create_servers(tmp_path, ACL)
    with run_datacenters(ConsulAgent(tmp_path, ours.name, *ours.flags, address=ours.address), secondary) as agents:
        check_copies_survive_until_the_restore(*agents)


@needs("consul")
def test_consul_primary_without_acls_is_recognized_by_its_trust_domain(tmp_path: Path) -> None:
    ours, secondary = create_servers(tmp_path)
    primary = ConsulAgent(tmp_path, ours.name, *ours.flags, address=ours.address)
    with started(primary, secondary):
        wait_for_same_root(primary, secondary)
        root = read_roots(secondary)["ActiveRootID"]
        rebuild(primary, secondary)
        until(lambda: REPLACED in secondary.log(), "the warning", 90)
        assert read_roots(secondary)["ActiveRootID"] == root
        assert operate(secondary, "accept-primary").code == 0
        wait_for_same_root(primary, secondary)
