"""Listeners of etcd's API: who may connect, certificates, and the end of the agent."""

import signal
import ssl
import subprocess
import urllib.request
from pathlib import Path

import grpc
import pytest

from tests.framework.agents import Agent, run_agent
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcd_flag, etcdctl, etcdctl_command
from tests.framework.network import can_create_namespaces, network
from tests.framework.waiting import TIMEOUT_SECONDS, until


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
            listen_client_urls = ["http://0.0.0.0:2379", "https://0.0.0.0:2479"]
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
            subprocess.run([*agent.prefix, *etcdctl_command("127.0.0.1", "put", "a", "1")], check=True)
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
