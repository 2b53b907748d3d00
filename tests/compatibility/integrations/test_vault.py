"""Vault with its data and its leader election in our cluster."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.operations.acls import MANAGEMENT, call, succeeds
from tests.framework.waiting import until

from .vault import Vault, needs_vault

ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
ACTIVE = "health/service/vault?tag=active&passing"
SECRETS = 50
RULES = """
key_prefix "vault/" { policy = "write" }
service "vault" { policy = "write" }
agent_prefix "" { policy = "read" }
session_prefix "" { policy = "write" }
"""


def check_writes_during(move: Callable[[], object], client: Agent, vault: Vault, name: str) -> None:
    """Write and read secrets until `move` has returned. Vault must keep its lock, log no error and lose no secret."""

    def read_lock() -> tuple[str, int]:
        (entry,) = until(lambda: client.http("GET", f"/v1/kv/vault/core/lock?token={MANAGEMENT}"), "the lock of Vault")
        return entry["Session"], entry["LockIndex"]

    lock, log_start, written = read_lock(), len(vault.log_file.read_text()), {}
    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(move)
        for number in count():
            is_last, path = moving.done(), f"secret/{name}/{number % SECRETS}"
            written[path] = {"number": number}
            vault.call("PUT", path, written[path])
            assert vault.call("GET", path)["data"] == written[path]
            if is_last:
                break
        moving.result()
    for path, secret in written.items():
        assert vault.call("GET", path)["data"] == secret
    assert read_lock() == lock
    assert [
        line for line in vault.log_file.read_text()[log_start:].splitlines() if "[ERROR]" in line or "leadership lost" in line
    ] == []


@needs_vault
@pytest.mark.timeout(600)
@pytest.mark.long
def test_vault_keeps_its_secrets_through_a_move_into_a_range_a_failover_and_the_move_back(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path, clients=1, flags=[ACL])
    server, client = cluster.servers[0], cluster.clients[0]
    server.flags = (*server.flags, f'-hcl=acl {{ tokens {{ default = "{MANAGEMENT}" }} }}')
    with run_ranges(cluster), ExitStack() as stack:
        assert call(server, "PUT", "acl/policy", {"Name": "vault", "Rules": RULES})[0] == 200
        token = call(server, "PUT", "acl/token", {"Policies": [{"Name": "vault"}]})[1]["SecretID"]
        until(lambda: str(call(server, "GET", "health/state/passing")).count("serfHealth") == 4, "the checks of all nodes")
        for each in cluster.servers:
            until(partial(succeeds, each, "GET", "acl/token/self?stale", token), "the token at each server")
        storage = {"address": f"{client.address}:{HTTP_PORT}", "token": token, "session_ttl": "10s", "lock_wait_time": "1s"}
        first, second = (Vault(tmp_path, {"consul": storage}) for _ in range(2))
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

        check_writes_during(partial(cluster.create, "vault/"), client, first, "in")
        assert call(client, "GET", "kv/vault/core/lock", token="")[0] != 200

        first.kill()
        # The session expires after up to twice its TTL, and the lock delay of 15 seconds follows.
        until(lambda: second.call("GET", "sys/leader")["is_self"], "the second Vault to get the lock", timeout=120)
        secret = until(lambda: second.call("GET", "secret/db"), "the secret")
        assert secret["data"] == {"password": "correct horse"}
        until(lambda: is_listed_as_active(second), "the second Vault in the catalog")

        check_writes_during(partial(cluster.delete, "vault/"), client, second, "back")
