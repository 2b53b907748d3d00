"""Tests of `init`. The test of docs/operations/deploy.md runs a cluster with its files."""

import errno
import json
import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12

from discovery.cli.init.command import INIT
from tests.framework.command_line import read_working_directory
from tests.framework.paths import ROOT
from tests.unit.config.helpers import load_fragments

SERVERS = ("10.0.1.10", "10.0.1.11", "db.example.com")


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    # Later runs call the servers, whose addresses here are only examples.
    monkeypatch.setattr(
        "discovery.api_client.client._connect", Mock(side_effect=OSError(errno.ENETUNREACH, "Network is unreachable"))
    )


def load_certificate(path: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(Path(path).read_bytes())


def read_without_checksums() -> dict[str, bytes]:
    return {name: data for name, data in read_working_directory().items() if name != "checksums.json"}


def find_directories_with(secret: str) -> set[str]:
    return {Path(name).parts[0] for name, data in read_working_directory().items() if secret.encode() in data} - {"cluster.json"}


def test_each_directory_has_a_certificate_for_its_role() -> None:
    assert INIT(["-client=Web1", *SERVERS]) == 0
    local = {"localhost", "127.0.0.1"}
    expected = {host: {"server.dc1.consul", host, *local} for host in SERVERS}
    expected |= {"client": {"client.dc1.consul", *local}, "web1": {"client.dc1.consul", "web1", *local}}
    expected |= {"operator": {"cli.dc1.consul"}, "prometheus": {"cli.dc1.consul"}}
    for directory, names in expected.items():
        certificate = load_certificate(f"{directory}/tls/agent.pem")
        certificate.verify_directly_issued_by(load_certificate("consul-agent-ca.pem"))
        assert load_certificate(f"{directory}/tls/ca.pem") == load_certificate("consul-agent-ca.pem")
        assert {
            str(one.value) for one in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        } == names
    key, for_browser, _ = pkcs12.load_key_and_certificates(Path("operator/browser.p12").read_bytes(), b"discovery")
    assert key is not None
    assert for_browser == load_certificate("operator/tls/agent.pem")


def test_only_certificates_are_readable_by_other_users() -> None:
    assert INIT(SERVERS) == 0
    readable = {path.name for path in Path().rglob("*") if stat.S_IMODE(path.stat().st_mode) & 0o077}
    assert readable == {"consul-agent-ca.pem", "ca.pem", "agent.pem"}


def test_secrets_reach_only_the_machines_that_need_them(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(["-client=web1", *SERVERS]) == 0
    record, agents = json.loads(Path("cluster.json").read_text()), {*SERVERS, "web1", "client"}
    assert find_directories_with(record["gossip_key"]) == agents
    assert {name: find_directories_with(secret) for name, secret in record["tokens"].items()} == {
        "management": {*SERVERS, "operator"},
        "agent": agents - {"web1"},
        "dns": agents,
        "metrics": {*SERVERS, "prometheus"},
    }
    for directory in agents:
        assert find_directories_with(load_fragments(paths=[Path(directory)]).options.acl.tokens.agent_master) == {directory}
    assert find_directories_with(Path("consul-agent-ca-key.pem").read_text()) == {"consul-agent-ca-key.pem"}
    output = capsys.readouterr().out
    assert not [secret for secret in (record["gossip_key"], *record["tokens"].values()) if secret in output]


def test_servers_and_clients_have_the_recommended_settings() -> None:
    assert INIT(SERVERS) == 0
    loaded = [load_fragments(paths=[Path(directory)]) for directory in ("db.example.com", "client")]
    assert [one.warnings for one in loaded] == [("bootstrap_expect > 0: expecting 3 servers",), ()]
    server, client = (one.options for one in loaded)
    for options in (server, client):
        rpc = options.tls.internal_rpc
        assert (rpc.verify_incoming, rpc.verify_outgoing, rpc.verify_server_hostname) == (True, True, True)
        assert options.acl.is_denying_by_default()
        assert (options.retry_join, options.client_addr) == (SERVERS, client.client_addr)
        assert (options.acl.tokens.agent, options.acl.tokens.dns) == (
            server.acl.initial_tokens.agent,
            server.acl.initial_tokens.dns,
        )
    assert (server.ui, server.ports.https, server.tls.https.verify_incoming) == (True, 8501, True)
    assert server.http_config.allowed_origins == ("https://db.example.com:8501",)
    assert (server.backup.directory, server.telemetry.prometheus_retention_time) == ("/var/lib/discovery/backups", 60)
    assert (client.ports.https, client.leave_on_terminate, client.dns_config.serve_stale_for) == (-1, False, 72 * 3600)
    assert "0.0.0.0" not in Path("client/client.hcl").read_text()


def test_prometheus_gets_the_tested_rules_and_the_dashboard() -> None:
    assert INIT(SERVERS) == 0
    (pattern,) = yaml.safe_load(Path("prometheus/prometheus.yml").read_text())["rule_files"]
    tested = ROOT / "monitoring"
    rules = {path.name for path in Path("prometheus").glob(pattern)}
    assert rules == set(yaml.safe_load((tested / "alert-tests.yml").read_text())["rule_files"])
    for name in (*rules, "dashboard.json"):
        assert Path("prometheus", name).read_bytes().endswith((tested / name).read_bytes())


def test_each_agent_gets_resolver_files_for_the_domain() -> None:
    assert INIT(["-domain=corp.test", *SERVERS]) == 0
    for directory in (*SERVERS, "client"):
        texts = [path.read_text() for path in Path(directory, "resolver").iterdir()]
        assert [("corp.test" in text, "consul" in text) for text in texts] == [(True, False)] * 3


@pytest.mark.parametrize(("directory", "needs_line"), [("/var/lib/discovery/b", False), ("/var/lib/discovery2", True)])
def test_backup_directory_outside_the_unit_gets_its_line(
    directory: str, needs_line: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert INIT([f"-backup-dir={directory}", "a"]) == 0
    assert (f"ReadWritePaths={directory}\n" in capsys.readouterr().out) == needs_line


def test_ipv6_addresses_have_one_spelling_and_brackets_in_urls() -> None:
    assert INIT(["FD00:0::11"]) == 0
    assert load_fragments(paths=[Path("fd00::11")]).options.bind_addr == "fd00::11"
    job, services = yaml.safe_load(Path("prometheus/prometheus.yml").read_text())["scrape_configs"]
    assert job["static_configs"] == [{"targets": ["[fd00::11]:8501"]}]
    assert services["http_sd_configs"][0]["url"].startswith("https://[fd00::11]:8501/v1/")
    script = '. operator/env.sh; cd /; test -f "$CONSUL_CLIENT_KEY" && echo "$CONSUL_HTTP_ADDR $CONSUL_HTTP_TOKEN"'
    token = Path("operator/management.token").read_text()
    assert subprocess.check_output(["bash", "-c", script], text=True) == f"https://[fd00::11]:8501 {token}"


def test_later_runs_add_hosts_and_replace_settings_only_on_request(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(SERVERS) == 0
    before = read_without_checksums()
    capsys.readouterr()
    assert INIT(["-client=web1", *SERVERS, "10.0.1.13"]) == 0
    output, after = capsys.readouterr().out, read_working_directory()
    assert "10.0.1.13/  ->  10.0.1.13, /etc/discovery\n      web1/       ->  web1, /etc/discovery\n\n" in output
    assert "add -overwrite:\n\n      prometheus/prometheus.yml\n      10.0.1.10/server.hcl\n" in output
    assert {name: after[name] for name in before} == before
    assert find_directories_with(json.loads(before["cluster.json"])["gossip_key"]) == {*SERVERS, "10.0.1.13", "web1", "client"}
    load_certificate("web1/tls/agent.pem").verify_directly_issued_by(load_certificate("consul-agent-ca.pem"))

    assert INIT(["-overwrite", *SERVERS, "10.0.1.13"]) == 0
    changed = {name for name, data in read_working_directory().items() if data != after[name]}
    shared = {"client/client.hcl", "prometheus/prometheus.yml", "operator/env.sh", "checksums.json"}
    assert changed == {*(f"{host}/server.hcl" for host in SERVERS), *shared}


def test_overwrite_derives_all_shared_secrets_from_one_file(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(["-client=web1", *SERVERS]) == 0
    assert "compared" not in capsys.readouterr().out
    assert INIT(["-dc=dc2", "b"]) == 0
    before, record = read_working_directory(), json.loads(Path("cluster.json").read_text())
    secrets = {old.encode(): old[::-1].encode() for old in (record["gossip_key"], *record["tokens"].values())}
    expected = {
        name: re.sub(b"|".join(map(re.escape, secrets)), lambda old: secrets[old[0]], data) for name, data in before.items()
    }
    Path("cluster.json").write_bytes(expected["cluster.json"])
    capsys.readouterr()
    assert INIT(["-overwrite", *SERVERS]) == 0
    output = capsys.readouterr().out
    for text in ("NOT compared", "serf/*.keyring", "init -overwrite -dc=dc2 -domain=consul b\n", "web1, /etc/discovery"):
        assert text in output
    assert INIT(["-overwrite", "-dc=dc2", "b"]) == 0
    # The servers of the first datacenter have also learned the address of the second.
    files = read_without_checksums()
    assert {name for name, data in files.items() if data != expected[name]} == {f"{host}/server.hcl" for host in SERVERS}


def test_discarded_secrets_are_saved_and_never_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT([*SERVERS]) == 0
    original = read_working_directory()
    edits = {
        "operator/management.token": b"newer\n",
        "client/secrets.hcl": original["client/secrets.hcl"].replace(b"  tokens {", b'  tokens {\n    default = "mine"'),
    }
    for number, (name, data) in enumerate(edits.items(), 1):
        Path(name).write_bytes(data)
        Path(SERVERS[0], "secrets.hcl").write_bytes(b"# A comment\n" + original[f"{SERVERS[0]}/secrets.hcl"])
        assert INIT(["-overwrite", *SERVERS]) == 1
        assert not re.search("newer|mine", capsys.readouterr().err)
        assert INIT(["-overwrite", "-discard-edits", *SERVERS]) == 0
        copy = Path(f"replaced_{number}", name)
        assert str(copy) in capsys.readouterr().err
        assert stat.S_IMODE(copy.stat().st_mode) == 0o600
        assert copy.read_bytes() == data
        assert Path(name).read_bytes() == original[name]
        assert not Path(f"replaced_{number}", SERVERS[0]).exists()


def test_named_client_has_its_own_node_name_and_token(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(["-client=10.0.1.20", "-client=web1.example.com", "-client=shop=web2", *SERVERS]) == 0
    assert "do NOT exist yet" in capsys.readouterr().out
    for directory, node in {"10.0.1.20": "10-0-1-20", "web1.example.com": "web1", "web2": "shop"}.items():
        options = load_fragments(paths=[Path(directory)]).options
        assert (options.node_name, find_directories_with(options.acl.tokens.agent)) == (node, {directory})
    assert INIT(["-format=json", "-client=web3", *SERVERS]) == 0
    assert json.loads(capsys.readouterr().out)["MissingTokens"] == ["Agent of node web3 in dc1"]
    assert INIT(["-create-tokens"]) == 1
    assert "network is unreachable" in capsys.readouterr().err


def test_second_datacenter_shares_the_secrets_and_changes_no_file() -> None:
    assert INIT(["-client=web1", *SERVERS]) == 0
    before = read_without_checksums()
    assert INIT(["-dc=dc2", "a"]) == 0
    assert INIT(["-dc=dc2", "a", "b"]) == 0
    assert before.items() <= read_working_directory().items()
    first, second, client = (load_fragments(paths=[Path(directory)]).options for directory in (SERVERS[0], "b", "client_dc2"))
    assert (second.datacenter, second.primary_datacenter, second.retry_join_wan) == ("dc2", "dc1", SERVERS)
    assert (second.acl.is_denying_by_default(), second.acl.enable_token_replication) == (True, True)
    assert (client.datacenter, client.retry_join, client.encrypt) == ("dc2", ("a",), first.encrypt)
    assert find_directories_with(second.acl.tokens.replication) == {"a", "b"}
    for directory, name in (("b", "server"), ("client_dc2", "client")):
        certificate = load_certificate(f"{directory}/tls/agent.pem")
        certificate.verify_directly_issued_by(load_certificate("consul-agent-ca.pem"))
        assert certificate.subject.rfc4514_string() == f"CN={name}.dc2.consul"


def test_promotion_applies_to_all_later_runs(capsys: pytest.CaptureFixture[str]) -> None:
    assert [INIT([f"-dc=dc{number}", host]) for number, host in enumerate("abc", 1)] == [0, 0, 0]
    promote = ["-promote", "-overwrite", "-dc=dc2", "b"]
    assert INIT(promote) == 1
    assert "would remain primary too" in capsys.readouterr().err
    shutil.rmtree("a")
    assert [INIT(each) for each in (["-promote", "-dc=dc2", "b"], promote, promote)] == [1, 0, 0]
    assert "reapply any revocations and denials" in capsys.readouterr().err
    assert [INIT(each) for each in (["-overwrite", "-dc=dc3", "c"], ["d"], ["-dc=dc1", "d"])] == [0, 1, 0]
    loaded = [load_fragments(paths=[Path(host)]).options for host in "bcd"]
    assert [(one.primary_datacenter, bool(one.retry_join_wan)) for one in loaded] == [("dc2", True)] * 3
    assert loaded[2].acl.tokens.replication


def test_later_runs_keep_the_prefixes_of_the_history() -> None:
    def read_prefixes(host: str) -> tuple[str, ...]:
        return load_fragments(Path(host, "server.hcl").read_text()).options.history.kv_prefixes

    assert INIT(["-history-prefix=config/", '-history-prefix=/"ü"', *SERVERS]) == 0
    assert INIT(["-overwrite", *SERVERS, "10.0.1.13"]) == 0
    assert read_prefixes("10.0.1.10") == read_prefixes("10.0.1.13") == ("config/", '"ü"')
    assert INIT(["-overwrite", "-history-prefix=", *SERVERS, "10.0.1.13"]) == 1
    assert INIT(["-overwrite", "-history-prefix=/", *SERVERS, "10.0.1.13"]) == 0
    assert read_prefixes("10.0.1.10") == ("",)


def test_later_runs_keep_the_directories_until_they_are_overwritten() -> None:
    assert INIT(["-config-dir=/srv/discovery", "-backup-dir=/mnt/old", *SERVERS]) == 0
    assert INIT(["-overwrite", "-client=web1", *SERVERS]) == 0
    assert '"/srv/discovery/tls/ca.pem"' in Path("web1/client.hcl").read_text()
    assert '"/mnt/old"' in Path("10.0.1.10/server.hcl").read_text()
    assert INIT(["-overwrite", "-backup-dir=/mnt/new", *SERVERS]) == 0
    assert INIT([*SERVERS, "10.0.1.13"]) == 0
    assert '"/mnt/new"' in Path("10.0.1.13/server.hcl").read_text()
    assert stat.S_IMODE(Path("cluster.json").stat().st_mode) == 0o600


@pytest.mark.parametrize("options", [[], ["-overwrite"]])
def test_each_datacenter_keeps_its_own_directories(options: list[str]) -> None:
    assert INIT(["-config-dir=/one", "a"]) == 0
    assert INIT([*options, "-dc=dc2", "-config-dir=/two", "-backup-dir=/mnt/two", "b"]) == 0
    assert INIT(["-overwrite", "-dc=dc2", "b"]) == INIT(["-overwrite", "a"]) == INIT(["-dc=dc3", "c"]) == 0
    for host, directory in (("a", "/one"), ("b", "/two"), ("c", "/one")):
        text = Path(host, "server.hcl").read_text()
        assert (f'"{directory}/tls/ca.pem"' in text, "/mnt/two" in text) == (True, host == "b")


def test_datacenter_that_is_added_again_needs_an_odd_number_of_servers(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(["a"]) == INIT(["-dc=dc2", "b"]) == 0
    shutil.rmtree("b")
    assert INIT(["-dc=dc2", "c", "d"]) == 1
    assert "Use an odd number" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        *(
            ((host,), "neither an IP address nor a DNS name")
            for host in (
                "../etc",
                "",
                ".",
                "a b",
                "a\n",
                'a"',
                "$(id)",
                "a:8500",
                "[::1]",
                "10.0.0.256",
                "a" * 64,
                "\u212a",
                "a-",
            )
        ),
        *(((host,), "not a host address") for host in ("0.0.0.0", "::", "::ffff:0.0.0.0", "224.0.0.1", "fe80::1%eth0")),
        *(
            ((host,), "reserved for other generated files")
            for host in ("client", "Operator", "cluster.json", "consul-agent-ca.pem")
        ),
        (("a", "A", "b"), "a is listed twice"),
        (("fd00::1", "fd00:0::1", "b"), "fd00::1 is listed twice"),
        (("-client=::ffff:10.0.0.1", "10.0.0.1"), "10.0.0.1 is listed twice"),
        (("10.0.0.1", "fd00::1", "b"), "IPv4 and IPv6"),
        (("a", "b"), "Use an odd number"),
        (("a", "-dc=x"), "Put flags first"),
        (("-client=server.dc1.consul", "a"), "act as a server"),
        (("-dc=a b", "a"), "not a valid datacenter name"),
        ((f"-dc={'a' * 60}", "a"), "not a valid certificate name"),
        (("-domain=../x", "a"), "not a lowercase DNS name"),
        (('-config-dir=/a"b', "a"), "not an absolute path"),
        (("-backup-dir=backups", "a"), "not an absolute path"),
        (("-client=a.example.com", "a"), "would both be the node a"),
        (("-client=x=b", "-client=x", "a"), "would both be the node x"),
        (("-client=A_=b", "a"), "not a node name"),
        (("-promote", "a"), "cluster.json is missing"),
        (("-create-tokens",), "cluster.json is missing"),
        (("-dc=dc2", "server.dc1.consul"), "act as a server"),
        (("-days=0", "a"), "at least 1"),
    ],
)
def test_invalid_arguments_write_nothing(arguments: tuple[str, ...], text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(arguments) == 1
    assert text in capsys.readouterr().err
    assert not read_working_directory()


@pytest.mark.parametrize(
    ("change", "arguments", "text"),
    [
        ("true", ("new",), "has more servers: 10.0.1.10 10.0.1.11 db.example.com"),
        ("true", (*SERVERS[1:], "10.0.1.100"), "does not have 10.0.1.100 yet"),
        ("true", ("-dc=dc2", *SERVERS, "new"), "needs the options -dc=dc1 -domain=consul"),
        ("true", ("-dc=dc2", "-client=web1", "new"), "needs the options -dc=dc1"),
        ("true", ("-dc=dc2", "-domain=other", "new"), "-domain=consul"),
        ("true", ("-dc=dc2", "a", "b"), "Use an odd number"),
        ("true", ("-dc=dc2", "-promote", "a"), "an existing secondary datacenter"),
        ("true", ("-client=other=web1", *SERVERS), "is not for the node other"),
        ("true", (*SERVERS, "web1"), "web1 has the files of a client agent"),
        ("touch last", (*SERVERS, "new", "last"), "last exists and is not a directory"),
        ("rm cluster.json", (*SERVERS, "new"), "but cluster.json does not"),
        ("echo {} >cluster.json", (*SERVERS, "new"), "cluster.json is corrupt"),
        ("rm consul-agent-ca*", (*SERVERS, "new"), "Error reading CA"),
        ("rm web1/tls/agent.pem", (*SERVERS, "new"), "web1/tls has only one of"),
    ],
)
def test_run_that_does_not_fit_the_directory_changes_nothing(
    change: str, arguments: tuple[str, ...], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert INIT(["-client=web1", *SERVERS]) == 0
    subprocess.run(["sh", "-c", change], check=True)
    before = read_working_directory()
    assert INIT(["-overwrite", *arguments]) == 1
    assert text in capsys.readouterr().err
    assert read_working_directory() == before


@pytest.mark.timeout(400)
def test_secure_demo_resolves_a_service_without_manual_steps() -> None:
    output = subprocess.check_output([sys.executable, ROOT / "scripts/support/demo_secure.py"], text=True)
    assert "web.service.consul A 127.0.0.14" in output
