"""The container image in Podman."""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery import __version__

from .containers import Container, Podman
from .kubelets import wait_for

pytestmark = pytest.mark.long


@pytest.fixture
def container(podman: Podman, tmp_path: Path) -> Iterator[Container]:
    container = Container(podman, tmp_path)
    yield container
    container.remove()


def test_container_has_the_directories_and_variables_of_consuls_image(container: Container) -> None:
    data, config = container.mount("/consul/data"), container.mount("/consul/config", "ro")
    (config / "web.hcl").write_text('service { name = "web" port = 80 }')
    settings = {"datacenter": "east", "ports": {"dns": 53}, "acl": {"enabled": True}, "performance": {"raft_multiplier": 1}}
    container.environment |= {"CONSUL_LOCAL_CONFIG": json.dumps(settings), "CONSUL_ALLOW_PRIVILEGED_PORTS": ""}
    container.environment |= {"CONSUL_BIND_INTERFACE": "eth0", "CONSUL_CLIENT_INTERFACE": "lo"}
    container.start("agent", "-server", "-bootstrap-expect=1", "-config-dir=/consul/config")
    container.wait_until_healthy()
    assert re.search(f"{container.read_address()}:8301 .* east", container.execute("consul", "members"))
    assert '"web"' in container.execute("curl", "--fail", "--silent", "localhost:8500/v1/agent/services")
    assert container.read_address() in container.execute("wget", "-qO-", "localhost:8500/v1/status/leader")
    assert (data / "node-id").stat().st_uid == 100
    (config / "web.hcl").write_text('service { name = "api" port = 80 }')
    container.signal("HUP")
    wait_for(lambda: "api" in container.execute("consul", "catalog", "services"), "the reload")
    container.signal("INT")
    container.wait()


def test_container_runs_a_development_server_by_default(container: Container) -> None:
    container.start("sleep", "infinity")
    assert not container.podman.is_healthy(container.NAME)
    container.remove()
    container.options.append("--publish=127.0.0.1:8500:8500")
    container.environment |= {"CONSUL_LOCAL_CONFIG": '{"node_name": "from-variable"}'}
    container.start()
    container.wait_until_healthy()
    assert "from-variable" in container.podman.enclosure.run("discovery", "members")
    assert container.execute("stat", "-c%u:%g", "/proc/1") == "100:1000\n"
    container.podman.run("stop", "--time=120", container.NAME)
    assert container.wait().status in (0, 1), "the agent ends before it is killed"


def test_container_is_healthy_without_a_listener_on_the_loopback_address(container: Container) -> None:
    container.environment |= {"CONSUL_CLIENT_INTERFACE": "eth0"}
    container.start("agent", "-dev")
    container.wait_until_healthy()


def test_container_runs_with_the_user_and_directories_of_the_kubernetes_manifests(container: Container) -> None:
    settings = 'server = true bootstrap = true acl { enabled = true default_policy = "deny" } performance { raft_multiplier = 1 }'
    (container.mount("/etc/discovery", "ro") / "agent.hcl").write_text(settings)
    data = container.mount("/var/lib/discovery")
    os.chown(data, 8500, 8500)
    container.options += ["--user=8500:8500", "--read-only", "--cap-drop=ALL"]
    container.start("agent", "-config-dir=/etc/discovery", "-data-dir=/var/lib/discovery")
    container.wait_until_healthy()
    assert (data / "node-id").stat().st_uid == 8500


@pytest.mark.parametrize(
    ("command", "environment", "status", "output"),
    [
        (["consul", "version"], {}, 0, __version__),
        (["--version"], {}, 0, __version__),
        (["join", "-help"], {}, 0, "Usage: consul join"),
        (["sh", "-c", "id -u; cat /consul/config/local.json; exit 3"], {"CONSUL_LOCAL_CONFIG": "{ }"}, 3, "0\n{ }"),
        (["agent"], {"CONSUL_BIND_INTERFACE": "eth9"}, 1, 'CONSUL_BIND_INTERFACE is "eth9"'),
        (["-server", "-bootstrap-expect=-1"], {}, 1, "bootstrap_expect"),
    ],
)
def test_container_runs_each_form_of_command(
    container: Container, command: list[str], environment: dict[str, str], status: int, output: str
) -> None:
    container.environment |= environment
    done = container.run(*command)
    assert (done.status, output in done.output) == (status, True), done.output


@pytest.mark.parametrize(
    ("environment", "owner"),
    [({}, (100, 1000)), ({"CONSUL_UID": "7", "CONSUL_GID": "8"}, (7, 8)), ({"CONSUL_DISABLE_PERM_MGMT": ""}, (0, 0))],
)
def test_container_selects_its_user(container: Container, environment: dict[str, str], owner: tuple[int, int]) -> None:
    data = container.mount("/consul/data")
    container.environment |= environment
    done = container.run("sh", "-c", "cd /consul/data && docker-entrypoint.sh tls ca create")
    assert done.status == 0, done.output
    assert {(path.stat().st_uid, path.stat().st_gid) for path in (data, data / "consul-agent-ca.pem")} == {owner}


def test_container_runs_etcd_as_root(container: Container) -> None:
    data = container.mount("/consul/data")
    (data / "etcd.yml").write_text("auto-tls: true")
    (data / "etcd.yml").chmod(0o600)
    assert "auto-tls is not supported" in container.run("etcd", "--config-file=/consul/data/etcd.yml").output
