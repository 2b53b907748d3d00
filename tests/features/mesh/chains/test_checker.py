"""The checker finds the same errors in a chain as the compiler."""

import random
from contextlib import suppress

import pytest

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.chains.checker import ChainChecker
from discovery.features.mesh.chains.compiler import compile_chain
from discovery.features.mesh.chains.records import ChainOverrides
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.model.mesh.config_entries import ConfigEntry
from tests.features.mesh.state.random_entries import PLAIN, generate_entry

Rows = dict[tuple[str, str], ConfigEntry]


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
