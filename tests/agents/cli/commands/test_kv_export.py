"""`kv export` writes all keys of its prefix, or nothing."""

import json
from pathlib import Path

import pytest

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from tests.framework.agents import HTTP_PORT, Cluster, run_agent, running
from tests.framework.command_line import Result, run_in_process
from tests.framework.waiting import until

RULES = 'key_prefix "shop/" { policy = "read" } key_prefix "shop/private/" { policy = "deny" }'


@pytest.mark.parametrize("default_policy", ["allow", "deny"])
def test_export_fails_only_if_acls_hide_keys(tmp_path: Path, default_policy: str) -> None:
    acl = f'-hcl=acl {{ enabled = true default_policy = "{default_policy}" tokens {{ master = "root" agent = "root" }} }}'
    with running(Cluster(tmp_path, 1, clients=1, flags=[acl])) as cluster:
        server = cluster.servers[0]
        policies = [{"ID": server.http("PUT", "/v1/acl/policy?token=root", {"Name": "shop", "Rules": RULES})["ID"]}]
        secret = server.http("PUT", "/v1/acl/token?token=root", {"Policies": policies})["SecretID"]
        server.http("PUT", f"/v1/acl/token/{ANONYMOUS_ACCESSOR}?token=root", {"Policies": policies})
        for key in ("shop/public/a", "shop/private/b"):
            server.http("PUT", f"/v1/kv/{key}?token=root", b"1")

        def export(address: str, token: str, prefix: str) -> Result:
            return run_in_process(
                "kv", "export", prefix, address=f"{address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": token}
            )

        # The client agent may have cached the anonymous token's earlier rules.
        until(lambda: export(cluster.clients[0].address, "", "shop/").code == 1, "the new rules")
        until(lambda: export(cluster.clients[0].address, "", "shop/public/").code == 0, "the new rules")
        for flag in ("-recurse", "-keys"):
            for token in ("root", secret):
                options = {"address": f"{server.address}:{HTTP_PORT}", "variables": {"CONSUL_HTTP_TOKEN": token}}
                result = run_in_process("kv", "get", flag, "shop/", **options)
                assert ("public" in result.out, "filtered by ACLs" in result.err) == (True, token == secret)
        for agent in cluster.agents:
            assert len(json.loads(export(agent.address, "root", "shop/").out)) == 2
            for token in ("", secret):
                for prefix in ("", "shop/", "shop/private/"):
                    result = export(agent.address, token, prefix)
                    assert (result.code, result.out, "filtered by ACLs" in result.err) == (1, "", True), (token, prefix)
                assert len(json.loads(export(agent.address, token, "shop/public/").out)) == 1
                assert export(agent.address, token, "shop/absent/") == (0, "[]\n", "")


def test_restore_of_a_prefix_fails_if_acls_hide_keys(tmp_path: Path) -> None:
    acl = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" } }'
    with run_agent(tmp_path, "node", "-dev", acl) as agent:
        agent.http("PUT", "/v1/acl/policy?token=root", {"Name": "shop", "Rules": RULES.replace("read", "write")})
        secret = agent.http("PUT", "/v1/acl/token?token=root", {"Policies": [{"Name": "shop"}]})["SecretID"]
        agent.http("PUT", "/v1/kv/shop/public/a?token=root", b"1")
        (file := tmp_path / "backup").write_bytes(agent.exchange("GET", "/v1/snapshot?token=root")[2])
        agent.http("PUT", "/v1/kv/shop/private/newer?token=root", b"1")
        for prefix, code in (("shop/", 1), ("shop/public/", 0)):
            arguments = ("snapshot", "restore", f"-token={secret}", f"-only=kv/{prefix}", str(file))
            result = run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}")
            assert (result.code, "filtered by ACLs" in result.err) == (code, bool(code))


def test_export_with_unusual_names_is_imported_whole(address: str) -> None:
    keys = sorted(["/etc/app", "etc/app", "app//db", "app/db", "app/../db"])
    entries = [{"key": key, "flags": number, "value": "MQ=="} for number, key in enumerate(keys)]
    result = run_in_process("kv", "import", json.dumps(entries), address=address)
    assert (result.code, '"/etc/app" are imported unchanged (3 in all)' in result.err) == (0, True)
    assert json.loads(run_in_process("kv", "export", address=address).out) == entries
    assert run_in_process("kv", "import", "-prefix=/a", json.dumps(entries), address=address).code == 1
