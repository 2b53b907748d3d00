"""Tests of loading: keys that require a restart, service definitions, and arbitrary input."""

import random
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.config.load import LoadedConfig, Sources, find_keys_requiring_restart, load
from discovery.config.schema import Effect, known_keys
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES

from .helpers import BASE, MACHINE, by_key, load_fragments, load_options

PRODUCTION_FILE = Path(__file__).parent / "production.hcl"


def find_changed(before: str, after: str) -> list[str]:
    return find_keys_requiring_restart(load_options(before), load_options(after))


@pytest.mark.parametrize(
    ("before", "after", "keys"),
    [
        ("", "", []),
        ("", 'datacenter = "dc2"', ["datacenter"]),
        ('primary_datacenter = "a"', 'primary_datacenter = "b"', ["primary_datacenter"]),
        ("", 'advertise_addr = "10.0.0.1"', ["advertise_addr"]),
        ("", 'advertise_addr_wan = "10.0.0.1"', ["advertise_addr_wan"]),
        ("", 'advertise_addr_ipv4 = "10.0.0.1"', ["advertise_addr_ipv4"]),
        ("", 'tagged_addresses { vpn = "10.0.0.1" }', ["tagged_addresses"]),
        ("", 'client_addr = "127.0.0.2"', ["client_addr"]),
        ("", 'addresses { http = "127.0.0.2" }', ["addresses.http"]),
        ("", "server = true", ["server"]),
        ("server = true", "server = true bootstrap = true", ["bootstrap"]),
        ("server = true", "server = true bootstrap_expect = 3", ["bootstrap_expect"]),
        ("", "ports { http = 1 dns = 2 }", ["ports.dns", "ports.http"]),
        ("", "gossip_lan { gossip_nodes = 4 }", ["gossip_lan.gossip_nodes"]),
        ("", "verify_server_hostname = true", []),
        ("tls { https { verify_incoming = false } }", "tls { https { verify_incoming = true } }", []),
        ("", "tls { https { verify_incoming = true } }", []),
        ("", 'retry_join = ["a"]', ["retry_join"]),
        ("", 'log_level = "warn"', []),
        ("", 'service { name = "a" }', []),
        ("", 'check { name = "a" ttl = "1s" }', []),
        ("", 'node_meta { a = "b" }', []),
        ("", 'dns_config { node_ttl = "1s" service_ttl { a = "1s" } soa { expire = 1 } }', []),
        ("", 'recursors = ["8.8.8.8"]', []),
        ("", 'acl { tokens { default = "a" agent = "b" } }', []),
        ("", "discard_check_output = true", []),
        ("", 'telemetry { prefix_filter = ["+a"] }', []),
        ("", 'telemetry { metrics_prefix = "a" }', ["telemetry.metrics_prefix"]),
        ("", "limits { http_max_conns_per_client = 1 }", []),
        ("", 'raft_snapshot_threshold = 1 raft_snapshot_interval = "1s" raft_trailing_logs = 1', []),
        ("", 'ca_file = "/a" cert_file = "/b" key_file = "/c"', []),
    ],
)
def test_changed_keys_that_require_a_restart_are_found(before: str, after: str, keys: list[str]) -> None:
    assert find_changed(before, after) == keys
    assert find_changed(after, before) == keys


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("bootstrap_expect = 3", 3),
        ("bootstrap_expect = 5", 5),
        ("bootstrap_expect = 2", 0),
        ("bootstrap = true", 0),
        ("bootstrap_expect = 3 autopilot { min_quorum = 0 }", 0),
        ('bootstrap_expect = 5 autopilot { redundancy_zone_tag = "zone" }', 0),
    ],
)
def test_dead_servers_are_removed_only_after_replacement_by_default(text: str, expected: int) -> None:
    assert load_options(f"server = true {text}").autopilot.min_quorum == expected


def test_derived_addresses_are_not_reported_separately() -> None:
    base = BASE.replace("127.0.0.1", "127.0.0.2")
    other = load(FEATURES, Sources(fragments=(base,)), lambda: MACHINE).options
    assert find_keys_requiring_restart(load_options(), other) == ["bind_addr"]


ETCD_SERVER = 'server = true\netcd { enabled = true, cert_file = "a", trusted_ca_file = "b" }'


def test_every_key_without_reload_requires_a_restart() -> None:
    for key, value in by_key(load_options()).items():
        if isinstance(value, bool) and key in known_keys() and known_keys()[key].effect is not Effect.REFUSED:
            head, _, name = key.rpartition(".")
            text = f"{name} = {str(not value).lower()}"
            for outer in reversed(head.split(".") if head else []):
                text = f"{outer} {{ {text} }}"
            if key not in ("bootstrap", "auto_encrypt.allow_tls"):
                base = "server = true" if key in ("etcd.enabled", "read_replica") else ETCD_SERVER if head == "etcd" else ""
                if key == "etcd.exchange_gossip_keys":
                    base += '\nverify_incoming = true\nverify_outgoing = true\nca_file = "a"\ncert_file = "b"\nkey_file = "c"'
                old, new = load_options(base), load_fragments(BASE, base, text).options
                assert (key in find_keys_requiring_restart(old, new)) != known_keys()[key].reloadable


# --- Arbitrary input ------------------------------------------------------------------------------------------------


def load_or_error(sources: Sources) -> LoadedConfig | str:
    """Return the loaded configuration or the error message."""
    try:
        return load(FEATURES, sources, lambda: MACHINE)
    except ConfigError as error:
        return str(error)


_KEYS = st.sampled_from([key.path.replace(".", " { ") for key in known_keys().values()])
_VALUES = st.sampled_from(
    ["1", "-1", "0", "1.5", "true", '""', '"x"', '"10s"', '"127.0.0.1"', '"{{ GetPrivateIP }}"', "[]", '["x"]', "{}",
     '{ a = "b" }', "[{}]", '[{ name = "a" }]', '{ a = "1s" }', "[[]]", '"-1s"', "9223372036854775808", '"0.0.0.0"', '"unix:///x"']
)  # fmt: skip


@settings(max_examples=400, deadline=None)
@given(st.lists(st.tuples(_KEYS, _VALUES), max_size=4), st.booleans(), st.booleans())
def test_any_value_of_a_known_key_is_loaded_or_refused(pairs: list[tuple[str, str]], dev: bool, base: bool) -> None:
    fragments = [f"{key} = {value}{' }' * key.count('{')}" for key, value in pairs]
    result = load_or_error(Sources(dev=dev, fragments=(BASE if base else "", *fragments)))
    assert isinstance(result, LoadedConfig) or result
    if isinstance(result, LoadedConfig):
        assert result.options.bind_addr
        assert result.options.advertise_addr
        assert result.options.node_name
        assert load_or_error(Sources(dev=dev, fragments=(BASE if base else "", *fragments))) == result


@pytest.mark.parametrize("suffix", ["hcl", "json"])
@settings(max_examples=200, deadline=None)
@given(st.data())
def test_any_bytes_are_loaded_or_refused(tmp_path_factory: pytest.TempPathFactory, suffix: str, data: st.DataObject) -> None:
    file = tmp_path_factory.mktemp("bytes") / f"a.{suffix}"
    file.write_bytes(data.draw(st.binary(max_size=60)))
    result = load_or_error(Sources(paths=(file,), fragments=(BASE,)))
    assert isinstance(result, LoadedConfig) or result.startswith((f"failed to parse {file}: ", "config: "))


@pytest.mark.parametrize("seed", range(200))
def test_corrupt_file_is_loaded_or_refused(tmp_path: Path, seed: int) -> None:
    """Load a production file in which parts were removed, repeated or replaced. The parameter is the seed."""
    rng = random.Random(seed)
    text = PRODUCTION_FILE.read_text()
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(len(text))
        end = min(len(text), start + rng.randint(0, 12))
        text = text[:start] + rng.choice(["", text[start:end] * 2, rng.choice('{}[]"=,\\#\n\x00é')]) + text[end:]
    file = tmp_path / "a.hcl"
    file.write_text(text)
    result = load_or_error(Sources(paths=(file,)))
    assert isinstance(result, LoadedConfig) or result


# --- Configuration of a production server ---------------------------------------------------------------------------


def test_production_file_loads_unchanged() -> None:
    loaded = load(FEATURES, Sources(paths=(PRODUCTION_FILE,)), lambda: MACHINE)
    found = loaded.options
    assert (found.server, found.bootstrap_expect, found.retry_join) == (True, 3, ("10.0.1.11", "10.0.1.12"))
    assert (found.bind_addr, found.advertise_addr, found.client_addr) == ("10.0.1.10", "10.0.1.10", ("0.0.0.0",))
    assert (found.raft_snapshot_threshold, found.raft_snapshot_interval, found.raft_trailing_logs) == (8192, 5.0, 10000)
    assert (found.performance.raft_multiplier, found.telemetry.prometheus_retention_time) == (1, 86400.0)
    assert (found.verify_incoming, found.verify_outgoing, found.verify_server_hostname) == (True, True, True)
    assert loaded.warnings == (
        "bootstrap_expect > 0: expecting 3 servers",
        "encrypt is not set: every host that reaches port 8301 of 10.0.1.10 can read gossip and remove members. "
        'Set the same key on all agents; "discovery keygen" makes one',
    )
