"""Listeners of etcd's API: who may connect, certificates, and the end of the agent."""

import signal
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import grpc
import pytest

from discovery.features.etcd.api.access.guard import RULES, Rule
from discovery.features.etcd.api.methods import METHODS
from tests.framework.agents import Agent, fresh_address, run_agent
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcd_flag, etcdctl, etcdctl_command
from tests.framework.network import can_create_namespaces, network
from tests.framework.operations.datacenters import started
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .users import PASSWORD, attempt, log_in


def request(url: str, context: ssl.SSLContext | None = None) -> bytes:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with opener.open(url, timeout=TIMEOUT_SECONDS) as response:
        return response.read()


@pytest.mark.skipif(not can_create_namespaces(), reason="needs network namespaces")
def test_default_deny_admits_other_hosts_only_with_a_certificate(tmp_path: Path) -> None:
    with network(1) as hosts:
        address, ca = hosts.addresses[0], Ca(tmp_path)
        certificate, key = ca.issue("server", address=address)
        settings = f"""
            listen_client_urls = ["http://0.0.0.0:2379", "https://0.0.0.0:2479", "unix://{tmp_path}/s"]
            cert_file = "{certificate}"
            key_file = "{key}"
        """
        acl = '-hcl=acl { enabled = true, default_policy = "deny" }'
        file = tmp_path / "authority.hcl"
        file.touch()
        agent = Agent(tmp_path, "deny", "-dev", acl, etcd_flag(settings), f"-config-file={file}", address=address)
        agent.prefix = hosts.prefix(0)
        try:
            agent.start().ready()
            subprocess.run([*agent.prefix, *etcdctl_command(f"unix://{tmp_path}/s", "put", "a", "1")], check=True)
            for url in (f"http://{address}:2379/version", f"https://{address}:2479/version"):
                with pytest.raises(OSError):
                    request(url, context=ca.create_context())
            until(lambda: "ACLs deny by default" in agent.log(), "the reason in the log")

            file.write_text(f'etcd {{ trusted_ca_file = "{ca.file}" }}')
            agent.signal(signal.SIGHUP)
            until(lambda: "configuration reloaded" in agent.log(), "the reload")
            tls = (f"--cacert={ca.file}", f"--cert={certificate}", f"--key={key}")
            assert etcdctl(f"https://{address}:2479", *tls, "get", "a") == "a\n1\n"
            with pytest.raises(OSError):
                request(f"http://{address}:2379/version")
        finally:
            agent.kill()


def test_default_deny_admits_local_callers_only_with_a_credential(tmp_path: Path) -> None:
    socket_url, address = f"unix://{tmp_path}/s", fresh_address()
    settings = etcd_flag(f'bcrypt_cost = 4 listen_client_urls = ["http://{address}:{ETCD_PORT}", "{socket_url}"]')
    agent = Agent(tmp_path, "deny", "-dev", '-hcl=acl { enabled = true, default_policy = "deny" }', settings, address=address)
    with started(agent), Client(agent.ready().address) as client:
        etcdctl(socket_url, "put", "a", "1")
        for method in METHODS.values():
            if RULES[method.path] is not Rule.PUBLIC and method.name != "Status":
                assert "ACLs deny by default" in attempt(client, method.name), method.name
        with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
            urllib.request.urlopen(f"http://{address}:{ETCD_PORT}/v3/kv/put", b'{"key": "YQ=="}', timeout=TIMEOUT_SECONDS)
        refusal.value.close()
        assert request(f"http://{address}:{ETCD_PORT}/readyz") == b"ok\n"
        assert "unix:" not in etcdctl(socket_url, "member", "list")

        etcdctl(socket_url, "user", "add", f"root:{PASSWORD}")
        etcdctl(socket_url, "auth", "enable")
        client.metadata["token"] = log_in(client, "root")
        assert client.call("Range", key=b"a").kvs[0].value == b"1"
        watch = client.open("Watch")
        watch.send(create_request={"key": b"a"})
        assert not watch.receive().canceled
        client.call("AuthDisable")
        with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
            watch.receive()
        assert "ACLs deny by default" in etcdctl(address, "get", "a", succeeds=False)


@pytest.mark.effect_of("etcd.max_conns_per_client")
def test_limit_for_one_client_and_end_of_its_streams(tmp_path: Path) -> None:
    with run_agent(tmp_path, "one", "-dev", etcd_flag("max_conns_per_client = 1")) as agent, Client(agent.address) as client:
        stream = client.open("LeaseKeepAlive")
        stream.send(ID=1)
        stream.receive()
        with pytest.raises(OSError):
            request(f"http://{agent.address}:{ETCD_PORT}/version")
        agent.signal(signal.SIGTERM)
        with pytest.raises(grpc.RpcError, match="server stopped"):
            stream.receive()
        agent.wait()
    assert "Traceback" not in agent.log()
