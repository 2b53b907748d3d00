"""The frozen rules for entries and intentions, and the leader's decisions, compared with release 0.4.0."""

import json
import random
import subprocess
import sys
from contextlib import suppress
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.features.mesh.entries.admission import list_rules
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model.commands import encode_block
from discovery.model.errors import DiscoveryError
from discovery.model.problems import refuse_added
from discovery.state.store import StateStore
from tests.features.mesh.state.random_entries import COLLIDING, PLAIN, generate_entry
from tests.state.store_helpers import config_entry, uuid

from . import apply_entries
from .releases import Release


def pick(rng: random.Random, usual: Any, *others: Any) -> Any:
    return rng.choice(others) if rng.random() < 0.08 else usual


def generate_jwt(rng: random.Random) -> dict[str, Any]:
    return pick(rng, {}, *({"JWT": {"Providers": [{"Name": name}]}} for name in ("a", "b", "")))


def generate_decision(rng: random.Random) -> dict[str, Any]:
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/"}, **generate_jwt(rng)}
    return {"Permissions": [permission]} if rng.random() < 0.4 else {"Action": pick(rng, "deny", "allow", "")}


def generate_meta(rng: random.Random) -> dict[str, str]:
    many = [{f"k{number}": "" for number in range(count)} for count in (64, 65)]
    return pick(rng, {}, {"k" * 128: "v" * 512}, {"k" * 129: "v"}, {"k": "v" * 513}, *many)


def generate_intention(rng: random.Random, names: list[str]) -> IntentionChange:
    op = rng.choice(["create", "update", "upsert", "upsert", "delete"])
    fields = {
        "ID": "" if op == "upsert" or (op == "delete" and rng.random() < 0.7) else uuid(rng.randrange(3)),
        "SourceName": pick(rng, rng.choice("aAb"), "", "*", "a*"),
        "DestinationName": pick(rng, rng.choice(names), "", "*"),
        "SourceNS": pick(rng, "", "*", "other"),
        "DestinationNS": pick(rng, "", "*", "o*"),
        "SourceType": pick(rng, "", "other"),
        "SourcePeer": pick(rng, "", "peer"),
        "Description": pick(rng, "", "d" * 512, "d" * 513),
        "Meta": generate_meta(rng),
        **generate_decision(rng),
    }
    return IntentionChange(IntentionRequest(op=op, intention=msgspec.convert(fields, Intention)))


def generate_any_entry(rng: random.Random, names: list[str]) -> tuple[str, str, dict[str, Any]]:
    name = rng.choice(names)
    sources = [{"Name": pick(rng, source, "*", "a*"), **generate_decision(rng)} for source in "ab"[: rng.randint(0, 2)]]
    listener = {"Port": 80, "Protocol": rng.choice(["http", "tcp"]), "Services": [{"Name": pick(rng, name, "*")}]}
    choices: list[tuple[str, str, dict[str, Any]]] = [
        generate_entry(rng, names),
        ("service-intentions", name, {"Sources": sources, "Meta": generate_meta(rng), **generate_jwt(rng)}),
        ("jwt-provider", rng.choice("ab"), {"JSONWebKeySet": {"Local": {"Filename": "keys"}}}),
        ("ingress-gateway", "in", {"Listeners": [listener]}),
        ("terminating-gateway", pick(rng, "out", "in"), {"Services": [{"Name": name}]}),
        ("service-resolver", name, {"Failover": {"*": {"Datacenters": [f"d{each}" for each in range(rng.randint(100, 102))]}}}),
    ]
    return rng.choices(choices, [16, 4, 2, 2, 1, 1])[0]


def generate_run(seed: int, *, is_normalized: bool) -> apply_entries.Run:
    rng, names = random.Random(seed), [PLAIN, COLLIDING][seed % 2]
    stored: dict[tuple[str, str], dict[str, Any]] = {}
    for kind, name, fields in (generate_any_entry(rng, names) for _ in range(rng.choice([0, 0, 12]))):
        with suppress(DiscoveryError):
            stored[kind, name.lower()] = normalize_config_entry(kind, name, fields)[1] | {"CreateIndex": 1, "ModifyIndex": 1}
    commands: list[Any] = [config_entry("proxy-defaults", "global", Config={"protocol": "http"})]
    for _ in range(80):
        kind, name, fields = generate_any_entry(rng, names)
        op = pick(rng, rng.choice(["upsert"] * 4 + ["delete"]), "upsert-cas", "delete-cas", "other")
        if rng.random() < 0.25:
            commands.append(generate_intention(rng, names))
            continue
        with suppress(DiscoveryError):
            if op.startswith("upsert") and (is_normalized or rng.random() < 0.7):
                name, fields = normalize_config_entry(kind, name, fields)
            elif not is_normalized:
                fields = pick(rng, fields, {field: rng.choice(["x", [1], [{}]]) for field in fields})
            request = replace(config_entry(kind, name, op=op, cas=rng.randrange(2)).request, entry=fields)
            commands.append(ConfigEntryChange(request))
    return list(stored.values()), encode_block(commands)


def admit(store: StateStore, command: Any) -> Any:
    for rule in list_rules(store.feature(MeshState), command.request):
        refuse_added(rule.after, rule.before)
    return replace(command, is_admitted=True)


@pytest.mark.parametrize("role", ["store", "leader"])
@pytest.mark.parametrize("count", [10, pytest.param(200, marks=pytest.mark.long)])
def test_changes_have_the_outcomes_of_release_0_4(release_0_4: Release, role: str, count: int) -> None:
    """With the role `leader`, this also shows that the leader admits nothing that would end the rollback."""
    runs = [generate_run(seed, is_normalized=role == "leader") for seed in range(count)]
    program = [*release_0_4.prefix, sys.executable, apply_entries.__file__, role]
    expected = json.loads(subprocess.check_output(program, input=msgspec.msgpack.encode(runs)))
    outcomes = apply_entries.apply(runs, admit if role == "leader" else None)
    for position, (new, old) in enumerate(zip(outcomes, expected, strict=True)):
        assert new == old, position
    assert len(outcomes) / 5 < sum(isinstance(result, list) for result, *_ in outcomes) < len(outcomes) * 4 / 5
