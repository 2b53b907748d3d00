"""The command `etcd`: its flags and variables, compared with those of etcd."""

import re
import shlex
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from discovery.config.sources.tree import ConfigError
from discovery.features.etcd.commands import FLAGS
from discovery.features.etcd.settings.peers import find_gossip_port, find_peer_port
from discovery.features.etcd.settings.table import SETTINGS, Kind
from tests.features.etcd.members.startup import Link, load_command
from tests.framework.agents import fresh_address
from tests.framework.features.etcd.helpers import etcdctl, require
from tests.framework.waiting import TIMEOUT_SECONDS, until


def test_defaults_are_those_of_etcd() -> None:
    loaded = load_command()
    options, etcd = loaded.options, loaded.options.etcd
    assert (options.node_name, options.data_dir, options.bootstrap_expect) == ("default", "default.etcd", 1)
    assert (options.bind_addr, options.ports.server, options.ports.serf_lan) == ("127.0.0.1", 2380, 8301)
    assert (etcd.listen_client_urls, etcd.auto_compaction_retention) == (("http://localhost:2379",), "0")
    assert loaded.warnings == ()


def test_flags_variables_and_file_have_the_same_effect(tmp_path: Path) -> None:
    flags = load_command(
        "-name=x --name a --election-timeout 2500 --grpc-keepalive-interval=1m --enable-grpc-gateway=F --max-txn-ops=0x10 "
        "--experimental-enable-lease-checkpoint --log-format=json"
    )
    etcd = flags.options.etcd
    assert (flags.options.node_name, etcd.election_timeout, etcd.grpc_keepalive_interval, etcd.max_txn_ops) == ("a", 2.5, 60, 16)
    assert (etcd.enable_grpc_gateway, etcd.enable_lease_checkpoint, flags.options.log_json) == (False, True, True)
    values = {"name": "a", "election-timeout": "2500", "enable-grpc-gateway": "false", "max-txn-ops": "16", "log-format": "json"}
    values["feature-gates"] = "LeaseCheckpoint=true"
    variables = {f"ETCD_{name.upper().replace('-', '_')}": text for name, text in values.items()}
    assert load_command(**variables, ETCD_GRPC_KEEPALIVE_INTERVAL="60s", ETCD_DATA_DIR="").options == flags.options
    values["grpc-keepalive-interval"] = "60000000000"
    (tmp_path / "etcd.yml").write_text("".join(f"{name}: {text}\n" for name, text in values.items()))
    assert load_command(ETCD_CONFIG_FILE=str(tmp_path / "etcd.yml")).options == flags.options


def test_file_overrides_flags_and_variables(tmp_path: Path) -> None:
    (tmp_path / "etcd.yml").write_text("name: file")
    loaded = load_command(f"--config-file={tmp_path}/etcd.yml --name=a --auto-tls", ETCD_NAME="b", ETCD_CONFIG_FILE="missing")
    assert loaded.options.node_name == "file"
    assert [warning.split()[0] for warning in loaded.warnings] == ["name", "auto-tls", "name"]


def test_unknown_variables_are_named_without_their_values() -> None:
    loaded = load_command(ETCD_PORT="tcp://10.0.0.1:2379", ETCD_VERSION="3.5", ETCDCTL_API="3", ETCD_EMPTY="")
    assert loaded.warnings == tuple(f"{name} has no effect (unknown variable)" for name in ("ETCD_PORT", "ETCD_VERSION"))


def test_own_settings_come_from_two_variables(tmp_path: Path) -> None:
    (tmp_path / "own.hcl").write_text("ports { http = 8500 }")
    options = load_command("--name=a", DISCOVERY_CONFIG=str(tmp_path), DISCOVERY_HCL='node_name = "b"').options
    assert (options.ports.http, options.node_name) == (8500, "b")


@pytest.mark.parametrize(
    ("line", "environment", "message"),
    [
        ("--name=a", {"ETCD_NAME": ""}, "ETCD_NAME conflicts with the flag --name"),
        ("", {"ETCD_MAX_WALS": "many"}, r"invalid value .*\(ETCD_MAX_WALS\)"),
        ("--grpc-keepalive-interval=5", {}, "invalid value"),
        ("--election-timeout=5s", {}, "invalid value"),
        ("--client-cert-auth false", {}, "'false' is not a valid flag"),
        ("--unknown", {}, "not defined"),
        ("--name=a --initial-cluster=b=http://localhost:2380", {}, "does not include this member"),
        ("--feature-gates=InitialCorruptCheck", {}, "feature-gates"),
        ("--tls-max-version=TLS1.2", {}, "not supported"),
        ("--enable-v2", {}, "no v2 API"),
        ("--experimental-enable-v2v3=/v2", {}, "no v2 API"),
        ("", {"ETCD_AUTO_TLS": "1"}, "not supported"),
    ],
)
def test_invalid_command_is_refused(line: str, environment: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_command(line, **environment)


@pytest.mark.parametrize("name", [name for name, setting in SETTINGS.items() if setting.refusal])
def test_missing_protection_stops_the_start(name: str) -> None:
    with pytest.raises(ConfigError, match=f"{name} is not supported"):
        load_command(f"--{name}=true")
    load_command(f"--{name}=false" if SETTINGS[name].kind is Kind.BOOL else f"--{name}=")


def test_each_setting_without_effect_is_named() -> None:
    names = [name for name, setting in SETTINGS.items() if not (setting.key or setting.effect or setting.refusal)]
    loaded = load_command(" ".join(f"--{name}={'1s' if SETTINGS[name].kind is Kind.DURATION else '1'}" for name in names))
    assert sorted(warning.partition(" has no effect")[0] for warning in loaded.warnings) == sorted(names)


@pytest.mark.parametrize(
    "flag",
    [
        *(f"--{name}=example.com" for name in ("discovery", "discovery-srv", "discovery-endpoints")),
        "--initial-cluster=default=http://localhost:2380,other=https://10.0.0.2:2380",
    ],
)
def test_setting_that_forms_no_cluster_stops_only_a_first_start(tmp_path: Path, flag: str) -> None:
    with pytest.raises(ConfigError, match=r"not looked up|different schemes"):
        load_command(f"--data-dir={tmp_path} {flag}")
    (tmp_path / "raft").mkdir()
    loaded = load_command(f"--data-dir={tmp_path} {flag}")
    assert len(loaded.warnings) == 1
    assert loaded.options.bootstrap_expect != 1, "a member that expects others must not start a cluster of its own"


@pytest.mark.parametrize(
    ("flags", "is_open"),
    [
        ("--listen-peer-urls=http://10.0.0.1:2380", True),
        ("--listen-peer-urls=http://0.0.0.0:2380", True),
        ("--listen-peer-urls=https://10.0.0.1:2380 --peer-cert-file=a --peer-key-file=a", True),
        ("--listen-peer-urls=https://10.0.0.1:2380 --peer-cert-file=a --peer-key-file=a --peer-trusted-ca-file=a", False),
        ("--listen-peer-urls=http://127.0.0.1:2380", False),
    ],
)
def test_peer_port_that_other_hosts_may_use_causes_a_warning(flags: str, is_open: bool) -> None:
    assert any("peer port 2380 is not protected" in warning for warning in load_command(flags).warnings) == is_open


def test_all_flags_in_the_help_of_etcd_are_accepted_with_their_defaults() -> None:
    page = subprocess.run([require("etcd"), "--help"], capture_output=True, text=True)
    listed = dict(re.findall(r"^  --([a-z0-9-]+)(?: '?(.*?)'?)?$", page.stdout + page.stderr, re.MULTILINE))
    assert len(listed) > 90
    assert set(listed) <= {flag.name for flag in FLAGS}
    # These two are not values.
    del listed["max-concurrent-streams"], listed["data-dir"]
    loaded = load_command(shlex.join(f"--{name}={text}" for name, text in listed.items() if text))
    assert loaded.options.bootstrap_expect == 1


def test_stale_list_of_members_is_accepted_once_there_is_data(tmp_path: Path) -> None:
    (tmp_path / "raft").mkdir()
    options = load_command(f"--data-dir={tmp_path} --initial-cluster=other=http://10.0.0.2:12380").options
    assert (options.bootstrap_expect, options.retry_join) == (0, ("10.0.0.2:18301",))


def test_each_peer_port_has_its_own_unprivileged_gossip_port() -> None:
    for port in range(1024, 65536):
        assert 1024 <= find_gossip_port(port) <= 65535
        assert find_peer_port(find_gossip_port(port)) == port


UNUSUAL = {
    "--auto-compaction-mode=revision": "",
    "--auto-compaction-mode=revision --auto-compaction-retention=1h": "auto-compaction-retention",
    "--auto-compaction-retention=5m": "",
    "--initial-advertise-peer-urls=http://HOST:12380": "",
    "--initial-advertise-peer-urls=https://HOST:2380": "schemes",
    "--initial-advertise-peer-urls=http://nowhere.invalid:2380": "nowhere.invalid",
    "--initial-advertise-peer-urls=http://0.0.0.0:2380": "0.0.0.0",
    "--initial-advertise-peer-urls=http://HOST:2380,http://HOST:7001": ":7001",
    "--listen-peer-urls=http://HOST:0 --initial-advertise-peer-urls=http://HOST:0": "",
    "--listen-peer-urls=http://[::1]:0 --initial-advertise-peer-urls=http://[::1]:0": "",
    "--listen-client-urls=unix://etcd.sock:0 --advertise-client-urls=unix://etcd.sock:0": "",
    "--advertise-client-urls=http://nowhere.invalid:2379": "",
    "--listen-client-http-urls=http://HOST:2382": "listen-client-http-urls",
    "--client-cert-auth --key-file=a --trusted-ca-file=a": "client-cert-auth",
    "--peer-client-cert-auth": "peer-client-cert-auth",
    "--name='a b/c.d_e' --data-dir=data": "",
    "--bcrypt-cost=99": "bcrypt-cost",
    "--max-request-bytes=104857600 --max-txn-ops=0": "max-request-bytes",
    "--snapshot-count=0 --quota-backend-bytes=-1 --auth-token-ttl=0 --auth-token=": "",
    "--snapshot-count=1": "",
    "--heartbeat-interval=1 --election-timeout=5": "",
    "--heartbeat-interval=10000 --election-timeout=50000": "",
    "--grpc-keepalive-interval=0 --grpc-keepalive-timeout=-1s --grpc-keepalive-min-time=0s": "",
    "--metrics=all": "metrics",
    "--cipher-suites=TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "TLS_AES_128_GCM_SHA256",
    "--tls-max-version=TLS1.3 --host-whitelist=* --cors=http://a.example:8080": "",
    "--log-outputs=stderr --log-level=INFO": "log-outputs",
    "--force-new-cluster": "force-new-cluster",
}
"""Flags with which etcd starts, and a word of our warning."""


def _list_url_flags(host: str) -> str:
    client, peer = f"http://{host}:2379", f"http://{host}:2380"
    flags = f"--listen-client-urls={client} --advertise-client-urls={client}"
    return f"{flags} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"


@pytest.mark.parametrize(("flags", "word"), UNUSUAL.items())
def test_unusual_flags_are_accepted(flags: str, word: str) -> None:
    warnings = load_command(f"{_list_url_flags('127.0.0.2')} {flags.replace('HOST', '127.0.0.2')}").warnings
    assert any(word in warning for warning in warnings) if word else not warnings


@pytest.mark.parametrize("flags", [flags for flags in UNUSUAL if "::1" not in flags and ".invalid:2380" not in flags])
def test_etcd_starts_with_the_unusual_flags(tmp_path: Path, flags: str) -> None:
    """Omits what depends on IPv6 or DNS of the machine."""
    host = fresh_address()
    words = shlex.split(f"--name=a --unsafe-no-fsync {_list_url_flags(host)} {flags.replace('HOST', host)}")
    with subprocess.Popen([require("etcd"), *words], cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            assert any("now serving peer/client/metrics" in line for line in process.stderr)
        finally:
            process.kill()


def test_link_prints_the_version_of_etcd(tmp_path: Path) -> None:
    output = subprocess.check_output([*Link(tmp_path, "a").program, "--version"], text=True)
    assert re.match(r"etcd Version: 3\.\d+\.\d+\nGit SHA: \S+\n", output)


def test_link_serves_a_socket_file_notifies_systemd_and_stops_with_success(tmp_path_factory: pytest.TempPathFactory) -> None:
    directory, host = tmp_path_factory.mktemp("link"), fresh_address()
    flags = [*_list_url_flags(host).split(), f"--listen-client-urls=http://{host}:2379,unix://{directory}/s"]
    member = Link(directory, "a", *flags, f"--initial-advertise-peer-urls=http://{host}:12380")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(directory / "n"))
        systemd.settimeout(2 * TIMEOUT_SECONDS)
        try:
            member.prefix = ["env", f"NOTIFY_SOCKET={directory}/n"]
            member.start()
            until(lambda: b"READY=1" in systemd.recv(4096), "the notification")
            etcdctl(f"unix://{directory}/s", "put", "a", "1")
            assert f"http://{host}:12380" in etcdctl(host, "member", "list")
            member.kill()
            member.prefix = []
            member.start()
            assert etcdctl(host, "get", "a") == "a\n1\n"
            member.signal(signal.SIGTERM)
            assert member.wait() == 0
        finally:
            member.kill()


def test_cleanup_of_dead_servers_is_named_only_if_it_is_asked_for() -> None:
    [warning] = load_command(DISCOVERY_HCL="autopilot { cleanup_dead_servers = true }").warnings
    assert warning.startswith("autopilot.cleanup_dead_servers has no effect")
    assert load_command(DISCOVERY_HCL="autopilot { cleanup_dead_servers = false }").warnings == ()
