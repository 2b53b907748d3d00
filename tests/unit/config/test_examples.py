"""Tests of the example files in `config/`."""

from pathlib import Path

import pytest

from discovery.cli.init.recommended_config import Cluster, format_configuration, format_prometheus
from discovery.config.load import Sources, load
from discovery.features import FEATURES
from tests.framework.paths import ROOT

from .helpers import MACHINE

KEY = ("cg8StVXbQJ0gPvMd9o7yrg==",)
EXAMPLES = ROOT / "config"
CLUSTER = Cluster(("10.0.0.11", "10.0.0.12", "10.0.0.13"))


def test_readme_links_to_the_examples() -> None:
    names = {"dev.hcl", "server.hcl", "client.hcl", "web.hcl", "hardened.hcl", "hardened-client.hcl", "etcd.hcl"}
    assert {path.name for path in EXAMPLES.iterdir()} == names
    assert "](config)" in (EXAMPLES.parent / "README.md").read_text()


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.hcl")), ids=lambda path: path.name)
def test_examples_start_with_four_comment_lines(path: Path) -> None:
    lines = path.read_text().splitlines()
    assert all(line.startswith("# ") for line in lines[:4])
    assert not lines[4]
    assert any("discovery " in line or "curl " in line for line in lines[:4])


def test_examples_are_the_files_of_init() -> None:
    for role in ("server", "client"):
        assert (EXAMPLES / f"{role}.hcl").read_text() == format_configuration(CLUSTER, role)
    assert (EXAMPLES.parent / "monitoring/prometheus.yml").read_text() == format_prometheus(CLUSTER)


@pytest.mark.parametrize(("name", "role"), [("hardened.hcl", "server.hcl"), ("hardened-client.hcl", "client.hcl")])
def test_hardened_examples_use_the_paths_and_tls_settings_of_init(name: str, role: str) -> None:
    hardened, usual = (
        load(FEATURES, Sources(paths=(EXAMPLES / one,), flags={"encrypt": KEY}), lambda: MACHINE).options for one in (name, role)
    )
    for key in ("server", "data_dir", "retry_join", "bind_addr"):
        assert getattr(hardened, key) == getattr(usual, key)
    assert (hardened.tls.internal_rpc, hardened.tls.https) == (usual.tls.internal_rpc, usual.tls.https)


def test_dev_example_loads_without_warnings() -> None:
    loaded = load(FEATURES, Sources(dev=True, paths=(EXAMPLES / "dev.hcl",)), lambda: MACHINE)
    assert loaded.options.services == ({"Name": "demo", "Port": 8080, "Tags": ["v1"]},)
    assert loaded.warnings == ()


def test_server_example_configures_three_servers() -> None:
    loaded = load(
        FEATURES, Sources(paths=(EXAMPLES / "server.hcl",), flags={"node_name": ("server-1",), "encrypt": KEY}), lambda: MACHINE
    )
    options = loaded.options
    assert (options.server, options.bootstrap_expect, len(options.retry_join)) == (True, 3, 3)
    assert (options.bind_addr, options.advertise_addr) == ("10.0.0.7", "10.0.0.7")
    assert loaded.warnings == ("bootstrap_expect > 0: expecting 3 servers",)


def test_client_and_web_examples_load_without_warnings() -> None:
    paths = (EXAMPLES / "client.hcl", EXAMPLES / "web.hcl")
    loaded = load(FEATURES, Sources(paths=paths, flags={"node_name": ("client-1",), "encrypt": KEY}), lambda: MACHINE)
    options = loaded.options
    assert (options.server, options.leave_on_terminate, len(options.retry_join)) == (False, False, 3)
    assert options.dns_config.serve_stale_for == 72 * 3600.0
    (web,) = options.services
    assert (web["Name"], web["Port"]) == ("web", 8080)
    assert isinstance(web["Check"], dict)
    assert web["Check"]["HTTP"] == "http://localhost:8080/health"
    assert loaded.warnings == ()


def test_etcd_example_advertises_the_address_of_the_server() -> None:
    loaded = load(FEATURES, Sources(paths=(EXAMPLES / "server.hcl", EXAMPLES / "etcd.hcl")), lambda: MACHINE)
    assert loaded.options.etcd.advertise_client_urls == ("https://10.0.0.7:2379",)
