"""The checker finds the same errors in a chain as the compiler."""

import random
from contextlib import suppress
from typing import Any

import pytest

from discovery.features.mesh.chains.checker import ChainChecker
from discovery.features.mesh.chains.compiler import compile_chain
from discovery.features.mesh.chains.records import ChainOverrides
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.model.config_entries import ConfigEntry
from discovery.model.errors import InvalidRequest

Rows = dict[tuple[str, str], ConfigEntry]
PLAIN = ["a", "b", "c", "d", "A"]
COLLIDING = ["a", "b", "x.a", "x.b", "y.a"]
"""The subset `x` of `a` has the same ID as the service `x.a`."""


def generate_entry(rng: random.Random, names: list[str]) -> tuple[str, str, dict[str, Any]]:
    def some(**choices: list[Any]) -> dict[str, Any]:
        return {field: value for field, values in choices.items() if (value := rng.choice(values))}

    def place(**more: list[Any]) -> dict[str, Any]:
        return some(Service=["", *names], ServiceSubset=["", "", "", "x", "y"], **more)

    def failover() -> dict[str, Any]:
        targets = [place(Datacenter=["", "dc1", "dc2"], Peer=["", "", "", "p"]) for _ in range(rng.randint(1, 3))]
        return rng.choice([{"Targets": targets}, place(Datacenters=[[], ["dc2"], ["dc1", "dc3"]])])

    name, count = rng.choice(names), rng.choice([1, 2, 4])
    subsets = some(Subsets=[{}, {"x": {}}, {"x": {}, "y": {}}], DefaultSubset=["", "", "x"])
    protocol = rng.choice(["http"] * 5 + ["tcp", "grpc"])
    choices: list[tuple[str, str, dict[str, Any]]] = [
        ("proxy-defaults", "global", {"Config": {"protocol": protocol}}),
        ("service-defaults", name, {"Protocol": protocol, **some(ExternalSNI=["", "sni"])}),
        ("service-router", name, {"Routes": [{"Destination": place()} for _ in range(count)]}),
        ("service-splitter", name, {"Splits": [{"Weight": 100 / count, **place()} for _ in range(count)]}),
        ("service-resolver", name, {**subsets, "Redirect": place(Datacenter=["", "", "dc1", "dc2"], Peer=["", "", "", "p"])}),
        ("service-resolver", name, {**subsets, "Failover": {rng.choice("**xy"): failover() for _ in range(2)}}),
    ]
    return rng.choices(choices, [1, 2, 2, 3, 3, 5])[0]


def find_compiler_error(rows: Rows, services: list[str], protocol: str = "") -> str:
    overrides = ChainOverrides(override_protocol=protocol)
    try:
        for service in services:
            compile_chain(lambda kind, name: rows.get((kind, name.lower())), service, "dc1", overrides, "td")
    except InvalidRequest as error:
        return error.text
    return ""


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
