"""The `etcd` block and etcd's configuration file, without an agent."""

import sys
from pathlib import Path

import pytest
import yaml

from discovery.config.load import LoadedConfig, Sources, load
from discovery.config.options import Etcd
from discovery.config.sources.tree import ConfigError
from discovery.daemon.errors import StartFailed
from discovery.daemon.settings import raft_options
from discovery.features import FEATURES
from discovery.features.etcd.agent import link_raft_directory
from discovery.features.etcd.validation import read_retention
from tests.features.etcd.configuration.samples import PRODUCTION


def load_block(settings: str, others: str = "") -> LoadedConfig:
    return load(FEATURES, Sources(dev=True, fragments=(f"etcd {{ enabled = true\n{settings}\n}}", others)))


def load_file(directory: Path, text: str, *fragments: str) -> LoadedConfig:
    (directory / "etcd.conf").write_text(text)
    return load(FEATURES, Sources(etcd_file=str(directory / "etcd.conf"), fragments=fragments))


def test_default_urls_follow_client_addr_and_certificate() -> None:
    etcd = load_block("", 'client_addr = "0.0.0.0 ::1"\nadvertise_addr = "10.0.0.7"').options.etcd
    assert etcd.listen_client_urls == ("http://0.0.0.0:2379", "http://[::1]:2379")
    assert etcd.advertise_client_urls == ("http://10.0.0.7:2379", "http://[::1]:2379")
    assert load_block('cert_file = "a"').options.etcd.listen_client_urls == ("https://127.0.0.1:2379",)


@pytest.mark.parametrize(("mode", "text", "expected"), [("periodic", "2", 7200), ("periodic", "5m", 300), ("revision", "2", 2)])
def test_unit_of_retention(mode: str, text: str, expected: int) -> None:
    assert read_retention(Etcd(auto_compaction_mode=mode, auto_compaction_retention=text)) == expected


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ('listen_client_urls = ["127.0.0.1:2379"]', "expected http://HOST:PORT"),
        ('listen_client_urls = ["http://db:2379"]', "expected an IP address"),
        ('listen_client_urls = ["https://127.0.0.1:2381"]', "needs a certificate"),
        ("client_cert_auth = true", "without etcd.trusted_ca_file"),
        ('trusted_ca_file = "ca"', "need TLS"),
        ('auto_compaction_mode = "revision"', "a number of revisions"),
        ('peer_cert_allowed_cn = ["a"]', "members need no certificates"),
        ('peer_cert_allowed_cn = ["a"]\npeer_cert_allowed_hostname = ["a"]', "remove one"),
        ('peer_client_cert_file = "a"', "set both"),
        ('initial_cluster = ["a"]', "expected NAME=URL"),
        ("bcrypt_cost = 3", "from 4 to 31"),
        ('listen_metrics_urls = ["https://127.0.0.1:2381"]', "needs a certificate"),
        ('metrics = "all"', '"basic" or "extensive"'),
        ("max_txn_ops = 0", "from 1 to"),
    ],
)
def test_invalid_block_is_refused(settings: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_block(settings)


def test_api_needs_a_server_with_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="only servers"):
        load_block("", "server = false")
    monkeypatch.setitem(sys.modules, "bcrypt", None)
    with pytest.raises(ConfigError, match=r"pip install 'bcrypt"):
        load_block("")


def test_block_without_enabled_has_no_effect() -> None:
    loaded = load(FEATURES, Sources(dev=True, fragments=('etcd { election_timeout = "3s" }',)))
    assert (loaded.options.etcd, loaded.warnings) == (Etcd(), ("the etcd block has no effect without etcd.enabled = true",))


@pytest.mark.parametrize(
    "setting",
    [
        'initial_cluster = ["a=http://10.0.0.1:8300", "b=http://10.0.0.2:8300"]',
        'lease_checkpoint_interval = "5s"',
        'peer_client_cert_file = "a.pem" peer_client_key_file = "a.key"',
        'wal_dir = "wal"',
    ],
)
def test_key_that_needs_another_setting_causes_a_warning(setting: str) -> None:
    (warning,) = load_block(setting).warnings
    assert warning.startswith(f"etcd.{setting.split()[0]} has no effect")


def test_all_keys_of_a_production_file_apply_in_both_forms(tmp_path: Path) -> None:
    flat = load_file(tmp_path, PRODUCTION)
    assert not [warning for warning in flat.warnings if "no effect" in warning]
    assert flat.options.etcd.quota_backend_bytes == 8 << 30
    values = yaml.safe_load(PRODUCTION)
    for section, prefix in (("client", ""), ("peer", "peer-")):
        files = {key: values.pop(prefix + key) for key in ("cert-file", "key-file", "trusted-ca-file")}
        values[f"{section}-transport-security"] = files | {"auto-tls": False, "allowed-cn": None}
    for key, seconds in (("min-time", 5), ("interval", 7200), ("timeout", 20)):
        values[f"grpc-keepalive-{key}"] = seconds * 10**9
    assert load_file(tmp_path, yaml.dump(values)).options == flat.options


@pytest.mark.parametrize(
    "text",
    [
        *(f"quota-backend-bytes: {number}" for number in ("8.589934592e+09", "8589934592e0", "8589934592.0", "8_589_934_592")),
        *(f"quota-backend-bytes: {number}" for number in ("0x200000000", "0100000000000", "0o100000000000", "+8589934592")),
        "quota-backend-bytes: 8589934592\t# 8 GiB",
        "Quota-Backend-Bytes: 8589934592",
        "quota-backend-bytes: 8589934592\nQuota-Backend-Bytes: 1",
        "quota-backend-bytes: 1\nquota-backend-bytes: 8589934592",
        "common: &common {quota-backend-bytes: 1}\n<<: *common\nquota-backend-bytes: 8589934592",
        "quota-backend-bytes: 1\n<<: [{quota-backend-bytes: 8589934592}, {quota-backend-bytes: 2}]",
        "quota-backend-bytes: 8589934592\n---\n",
        "quota-backend-bytes: 8589934592\n---\nquota-backend-bytes: 1",
        "\ufeff# size\rquota-backend-bytes: 8589934592\r",
    ],
)
def test_file_has_the_value_that_etcd_reads(tmp_path: Path, text: str) -> None:
    assert load_file(tmp_path, text).options.etcd.quota_backend_bytes == 8 << 30


@pytest.mark.parametrize("word", ["no", "n", "010", "1e3", "2001-01-01"])
def test_name_in_the_file_is_not_converted(tmp_path: Path, word: str) -> None:
    options = load_file(tmp_path, f"name: {word}\nenable-grpc-gateway: N").options
    assert (options.node_name, options.etcd.enable_grpc_gateway) == (word, False)


def test_file_sets_the_options_of_tokens_and_passwords(tmp_path: Path) -> None:
    simple = load_file(tmp_path, "auth-token: simple\nauth-token-ttl: 60\nbcrypt-cost: 5")
    assert (simple.options.etcd.auth_token_ttl, simple.options.etcd.bcrypt_cost) == (60, 5)
    assert not [warning for warning in simple.warnings if "no effect" in warning]
    signed = load_file(tmp_path, "auth-token: jwt,priv-key=a.pem,ttl=10m")
    assert signed.options.etcd.auth_token_ttl == 600
    assert any("keys for JWT have no effect" in warning for warning in signed.warnings)
    with pytest.raises(ConfigError, match="expected one of simple, jwt"):
        load_file(tmp_path, "auth-token: other")


def test_file_sets_the_timing_of_raft(tmp_path: Path) -> None:
    timings = raft_options(load_file(tmp_path, "heartbeat-interval: 500\nelection-timeout: 2500").options).timings()
    assert (timings.heartbeat_interval, timings.heartbeat_timeout, timings.election_timeout) == (0.5, 2.5, 2.5)


def test_other_sources_override_the_file_and_unknown_keys_warn(tmp_path: Path) -> None:
    loaded = load_file(tmp_path, "max-wals: 5\n" + PRODUCTION.replace("state: new", "state: existing"), 'node_name = "a"')
    assert (loaded.options.node_name, loaded.options.bootstrap_expect) == ("a", 0)
    assert f"max-wals has no effect ({tmp_path}/etcd.conf:1:11)" in loaded.warnings


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("ETCD_NAME=a", "expected YAML"),
        ("a: [", "failed to parse"),
        ("a:\n\tb: 1", "found a tab .* at line 2, column 1$"),
        ("&a {<<: *a}", "failed to parse"),
        ("max-txn-ops: 1.5", "expected a whole number"),
        ("max-txn-ops: many", r"max-txn-ops: expected a whole number.*etcd.conf:1:14"),
        pytest.param("election-timeout: " + "9" * 400, "election-timeout: .* has more than 64 bits", id="huge number"),
        ("heartbeat-interval: 500", "at least 5 times"),
        ("initial-cluster: a=http://localhost:2380", "expected the entry default="),
        ("listen-peer-urls: https://localhost:2380", "peer-cert-file is missing"),
        ("cert-file: a\nclient-transport-security: {cert-file: b}", "two different values"),
        ("client-transport-security: {allowed-cn: [a]}", "client-cert-allowed-cn is not supported"),
        ("client-crl-file: a", "not supported"),
    ],
)
def test_invalid_file_is_refused(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_file(tmp_path, text)


def test_wal_dir_is_accepted_after_a_start_that_failed_early(tmp_path: Path) -> None:
    for _ in range(2):
        link_raft_directory(tmp_path / "raft", tmp_path / "wal")
    assert (tmp_path / "raft").readlink() == tmp_path / "wal"


def test_changed_or_emptied_wal_dir_is_refused(tmp_path: Path) -> None:
    link_raft_directory(tmp_path / "raft", tmp_path / "disk/wal")
    (tmp_path / "disk/wal/raft.db").unlink()
    with pytest.raises(StartFailed, match="the log is missing"):
        link_raft_directory(tmp_path / "raft", tmp_path / "disk/wal")
    with pytest.raises(StartFailed, match="Move its files"):
        link_raft_directory(tmp_path / "raft", tmp_path / "other")
