"""Tests of the example files in `config/`."""

from pathlib import Path

import pytest

from discovery.config.load import Sources, load
from discovery.features import FEATURES

from .helpers import MACHINE

KEY = ("cg8StVXbQJ0gPvMd9o7yrg==",)
EXAMPLES = Path(__file__).parents[2] / "config"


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
    assert options.dns_config.serve_stale_for == 3600.0
    (web,) = options.services
    assert (web["Name"], web["Port"]) == ("web", 8080)
    assert isinstance(web["Check"], dict)
    assert web["Check"]["HTTP"] == "http://localhost:8080/health"
    assert loaded.warnings == ()


def test_etcd_example_advertises_the_address_of_the_server() -> None:
    loaded = load(FEATURES, Sources(paths=(EXAMPLES / "server.hcl", EXAMPLES / "etcd.hcl")), lambda: MACHINE)
    assert loaded.options.etcd.advertise_client_urls == ("https://10.0.0.7:2379",)
