"""The checker and the frozen rules find the same errors in a chain as the compiler."""

import random
from collections import Counter
from contextlib import suppress

import pytest

from discovery.features.mesh.chain_records import ChainOverrides
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.state.chain_check import ChainChecker
from discovery.features.mesh.state.chain_compiler import compile_chain, related_services
from discovery.model.config_entries import CHAIN_KINDS, ConfigEntry
from discovery.model.errors import InvalidRequest
from tests.features.mesh.state.random_entries import COLLIDING, PLAIN, generate_entry
from tests.state.store_helpers import StoreHarness, config_entry

Rows = dict[tuple[str, str], ConfigEntry]


def find_compiler_error(rows: Rows, services: list[str], protocol: str = "") -> str:
    overrides = ChainOverrides(override_protocol=protocol)
    try:
        for service in services:
            compile_chain(lambda kind, name: rows.get((kind, name.lower())), service, "dc1", overrides, "td")
    except InvalidRequest as error:
        return error.text
    return ""


def list_affected(rows: Rows, kind: str, name: str) -> list[str]:
    entries = [entry for (other, _), entry in rows.items() if other in CHAIN_KINDS]
    if kind == "proxy-defaults":
        return sorted({entry["Name"] for entry in entries})
    return [name, *sorted({entry["Name"] for entry in entries if name in related_services(entry)} - {name})]


@pytest.mark.parametrize("names", [PLAIN, COLLIDING], ids=["plain", "colliding"])
@pytest.mark.parametrize("runs", [40, pytest.param(600, marks=pytest.mark.long)])
def test_each_change_has_the_result_of_the_compiler(names: list[str], runs: int) -> None:
    results: Counter[str] = Counter()
    for seed in range(runs):
        rng, harness = random.Random(seed), StoreHarness()
        harness.apply(config_entry("proxy-defaults", "global", Config={"protocol": "http"}))
        for _ in range(60):
            kind, name, fields = generate_entry(rng, names)
            rows, key = dict(harness.store.config_entries.table.rows), (kind, name.lower())
            if key in rows and rng.random() < 0.2:
                command = config_entry(kind, name, op="delete")
                del rows[key]
            else:
                try:
                    rows[key] = normalize_config_entry(kind, name, fields)[1]
                except InvalidRequest:
                    continue
                command = config_entry(kind, name, **rows[key])
            expected, result = find_compiler_error(rows, list_affected(rows, *key)), harness.apply(command)
            assert ("" if result is True else str(result)) == expected, f"seed {seed}"
            results[expected] += 1
    for text in ("inconsistent", "circular resolver", "circular reference", "not have a subset", "external SNI", "not permit"):
        assert any(text in error for error in results), text
    assert results[""] > runs * 10


@pytest.mark.parametrize("protocol", ["", "tcp", "http"])
def test_reads_find_the_error_of_the_compiler_and_count_all_its_targets(protocol: str) -> None:
    for seed in range(150):
        rng, rows = random.Random(seed), Rows()
        rows["proxy-defaults", "global"] = {"Config": {"protocol": "http"}}
        for _ in range(8):
            kind, name, fields = generate_entry(rng, PLAIN)
            with suppress(InvalidRequest):
                rows[kind, name.lower()] = normalize_config_entry(kind, name, fields)[1]
        compare_reads(rows, protocol)


def compare_reads(rows: Rows, protocol: str) -> None:
    def find(kind: str, name: str) -> ConfigEntry | None:
        return rows.get((kind, name.lower()))

    checker = ChainChecker(find, "dc1")
    for service in PLAIN:
        if expected := find_compiler_error(rows, [service], protocol):
            with pytest.raises(InvalidRequest) as refusal:
                checker.measure(service, protocol)
            assert refusal.value.text == expected
        else:
            _, targets, _ = checker.measure(service, protocol).values()
            assert targets >= len(compile_chain(find, service, "dc1", ChainOverrides(override_protocol=protocol), "td").targets)


def test_error_that_the_compiler_misses_because_of_equal_ids_is_accepted() -> None:
    harness = StoreHarness()
    harness.apply(config_entry("proxy-defaults", "global", Config={"protocol": "http"}))
    harness.apply(
        config_entry("service-resolver", "a", Subsets={"x": {}}, Failover={"x": {"Service": "b", "ServiceSubset": "no"}})
    )
    routes = [{"Destination": {"Service": "x.a"}}, {"Destination": {"Service": "a", "ServiceSubset": "x"}}]
    assert harness.apply(config_entry("service-router", "r", Routes=routes)) is True
    assert harness.expect_error(config_entry("service-router", "r", Routes=routes[1:])).endswith('a subset named "no"')


def test_external_service_that_the_compiler_misses_because_of_equal_ids_is_accepted() -> None:
    harness = StoreHarness()
    harness.apply(config_entry("proxy-defaults", "global", Config={"protocol": "http"}))
    harness.apply(config_entry("service-defaults", "x.a", Protocol="http", ExternalSNI="sni"))
    harness.apply(config_entry("service-resolver", "a", Subsets={"x": {}}, Failover={"x": {"Datacenters": ["dc2"]}}))
    harness.apply(config_entry("service-resolver", "b", Redirect={"Service": "x.a", "Datacenter": "dc2"}))
    # An entry from a snapshot has not been validated.
    resolver = {"Kind": "service-resolver", "Name": "x.a", "Subsets": {"y": {}}, "CreateIndex": 1, "ModifyIndex": 1}
    harness.store.config_entries.load([resolver])
    routes = [{"Destination": {"Service": "a", "ServiceSubset": "x"}}, {"Destination": {"Service": "b"}}]
    assert harness.apply(config_entry("service-router", "r", Routes=routes)) is True
    assert "has an external SNI" in harness.expect_error(config_entry("service-router", "r", Routes=routes[::-1]))
