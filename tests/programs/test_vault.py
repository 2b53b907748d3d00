"""Vault with its data and its leader election in our cluster."""

from contextlib import ExitStack
from pathlib import Path

from tests.cluster.agents import HTTP_PORT, Cluster, running, until
from tests.cluster.test_acl_datacenters import MANAGEMENT, call

from .vault import Vault, needs_vault

ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
ACTIVE = "health/service/vault?tag=active&passing"
RULES = """
key_prefix "vault/" { policy = "write" }
service "vault" { policy = "write" }
agent_prefix "" { policy = "read" }
session_prefix "" { policy = "write" }
"""


@needs_vault
def test_standby_vault_returns_the_secret_after_a_failover(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[ACL])) as cluster, ExitStack() as stack:
        server = cluster.servers[0]
        until(lambda: call(server, "PUT", "acl/policy", {"Name": "vault", "Rules": RULES})[0] == 200, "the policy")
        token = call(server, "PUT", "acl/token", {"Policies": [{"Name": "vault"}]})[1]["SecretID"]
        until(lambda: str(call(server, "GET", "health/state/passing")).count("serfHealth") == 2, "the checks of both nodes")
        storage = {"token": token, "session_ttl": "10s", "lock_wait_time": "1s"}
        first, second = (
            Vault(tmp_path, {"consul": {"address": f"{agent.address}:{HTTP_PORT}", **storage}}) for agent in cluster.agents
        )
        for vault in (first, second):
            stack.callback(vault.kill)
            vault.start()

        def is_listed_as_active(vault: Vault) -> bool:
            return vault.address in [each["Service"]["Address"] for each in call(server, "GET", ACTIVE)[1]]

        first.initialize()
        second.key, second.token = first.key, first.token
        second.unseal()
        first.call("POST", "sys/mounts/secret", {"type": "kv"})
        first.call("PUT", "secret/db", {"password": "correct horse"})
        until(lambda: is_listed_as_active(first), "the first Vault in the catalog")
        assert second.call("GET", "sys/leader")["leader_address"] == first.url
        assert call(server, "GET", "kv/vault/core/lock", token="")[0] != 200

        first.kill()
        # The session expires after up to twice its TTL, and the lock delay of 15 seconds follows.
        until(lambda: second.call("GET", "sys/leader")["is_self"], "the second Vault to get the lock", timeout=120)
        secret = until(lambda: second.call("GET", "secret/db"), "the secret")
        assert secret["data"] == {"password": "correct horse"}
        until(lambda: is_listed_as_active(second), "the second Vault in the catalog")
