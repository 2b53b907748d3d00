"""Denials reach a secondary datacenter that has never copied entries, whatever it has of its own. The states are generated."""

import contextlib
import random
from collections.abc import Callable
from itertools import product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.errors import RequestFailed
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.model.rpc.datacenter_replication import Origin
from discovery.state.store import StateStore
from tests.unit.state.store_helpers import config_entry, intention

from .primaries import Log, choose_seeds, create_mesh_copier, create_store, describe_mesh, generate_mesh_history

NAMES = ["a", "b", "*"]
PATHS = ["/x", "/y"]
REQUESTS = list(product(["a", "b", "other"], ["a", "b", "other"], [*PATHS, "/z"]))
HTTP = config_entry("proxy-defaults", "global", Config={"protocol": "http"})
PROVIDER = config_entry("jwt-provider", "p")
JWT = {"Providers": [{"Name": "p"}]}
OWN = "these exist only in this datacenter"


def generate_intentions(rng: random.Random, actions: tuple[str, ...] = ("allow", "deny", "permissions")) -> list[c.Command]:
    """Return intentions with wildcards, with and without an ID. Different states use the same IDs for other services."""

    def create_source(name: str, destination: str) -> dict[str, Any]:
        if (action := rng.choice(actions)) != "permissions" or destination == "*":
            return {"Name": name, "Action": action.replace("permissions", "deny")}
        rules = [{"Action": rng.choice(["allow", "deny"]), "HTTP": {"PathExact": path}} for path in PATHS]
        return {"Name": name, "Permissions": rng.sample(rules, rng.randint(1, 2))}

    commands: list[c.Command] = [HTTP]
    for destination in rng.sample(NAMES, rng.randrange(4)):
        sources = [create_source(name, destination) for name in rng.sample(NAMES, rng.randint(1, 2))]
        commands.append(config_entry("service-intentions", destination, Sources=sources))
    for number in range(rng.randrange(4)):
        source, destination = rng.choice(NAMES), rng.choice(NAMES)
        namespaces = {"source_ns": "*"} if source == "*" and rng.random() < 0.3 else {}
        commands.append(intention(number + 1, source, destination, action=rng.choice(actions[:2]), **namespaces))
    return commands


def decide(store: StateStore, source: str, destination: str, path: str) -> bool | None:
    """Return whether the intentions allow a request. None: the default policy decides."""
    row = store.feature(MeshState).intentions.find_rules(("default", destination)).find_deciding(("default", source))
    if row is None or not row.permissions:
        return None if row is None else row.action == "allow"
    return next((rule["Action"] == "allow" for rule in row.permissions if rule["HTTP"]["PathExact"] == path), None)


def list_allowed(store: StateStore, by_default: bool) -> set[tuple[str, str, str]]:
    return {each for each in REQUESTS if (by_default if (found := decide(store, *each)) is None else found)}


def copy_all_but_own(copy: Callable[[StateStore], None], primary: StateStore) -> None:
    try:
        copy(primary)
    except RequestFailed as error:
        if not error.text.startswith(OWN) or "correct or delete" in error.text:
            raise


@settings(max_examples=40)
@given(choose_seeds(20), st.booleans())
def test_secondary_never_allows_what_the_primary_denies(rng: random.Random, by_default: bool) -> None:
    log = Log(create_store(generate_intentions(rng)))
    copy = create_mesh_copier(log, allows_by_default=by_default)
    for _ in range(3):
        primary = create_store(generate_intentions(rng))
        if rng.random() < 0.3:
            copy = create_mesh_copier(log, allows_by_default=by_default)
        copy_all_but_own(copy, primary)
        assert list_allowed(log.store, by_default) <= list_allowed(primary, by_default)
    # An own denial that a copy has replaced limits only the round that replaces it.
    copy_all_but_own(copy, primary)
    content = describe_mesh(log.store)
    copy_all_but_own(copy, primary)
    assert describe_mesh(log.store) == content
    assert list_allowed(log.store, by_default) <= list_allowed(primary, by_default)


@settings(max_examples=40)
@given(choose_seeds(20), st.booleans())
def test_only_own_denials_limit_what_the_primary_allows(rng: random.Random, by_default: bool) -> None:
    history = generate_intentions(rng, ("allow", "deny"))
    before, log, primary = create_store(history), Log(create_store(history)), create_store(generate_intentions(rng, ("allow",)))
    copy = create_mesh_copier(log, allows_by_default=by_default)
    for _ in range(2):
        copy_all_but_own(copy, primary)
        expected = {each for each in list_allowed(primary, by_default) if decide(before, *each) is not False}
        assert list_allowed(log.store, by_default) == expected


@settings(max_examples=15)
@given(choose_seeds(15))
def test_own_allows_do_not_delay_the_plain_copy(rng: random.Random) -> None:
    log, primary = Log(create_store(generate_intentions(rng, ("allow",)))), create_store(generate_intentions(rng))
    create_mesh_copier(log)(primary)
    assert describe_mesh(log.store) == describe_mesh(primary)


@settings(max_examples=15)
@given(choose_seeds(15))
def test_state_of_a_former_primary_has_nothing_of_its_own(rng: random.Random) -> None:
    log = Log(create_store([*generate_mesh_history(rng), *generate_intentions(rng), c.OriginChange(Origin(marks=["same"]))]))
    primary = create_store(generate_intentions(rng))
    create_mesh_copier(log)(primary)
    assert describe_mesh(log.store) == describe_mesh(primary)


@settings(max_examples=15)
@given(choose_seeds(15))
def test_conflicting_entries_delay_no_denial(rng: random.Random) -> None:
    log, primary = Log(create_store(generate_mesh_history(rng))), create_store(generate_mesh_history(rng))
    with contextlib.suppress(RequestFailed):
        create_mesh_copier(log, allows_by_default=False)(primary)
    for source, destination in product([("default", name) for name in "abcdB"], repeat=2):
        if log.store.feature(MeshState).intentions.allows(source, destination):
            assert primary.feature(MeshState).intentions.allows(source, destination)


def test_own_entries_stay_and_copies_follow_the_primary() -> None:
    own = [HTTP, PROVIDER, config_entry("service-intentions", "db", Sources=[{"Name": "web", "Action": "allow"}], JWT=JWT)]
    log = Log(create_store([*own, config_entry("service-defaults", "both", ExternalSNI="own")]))
    copy, entries = create_mesh_copier(log), log.store.config_entries
    copied = [config_entry("service-defaults", name, Protocol="grpc") for name in ("both", "brief")]
    copy_all_but_own(copy, create_store([*copied, intention(1, "web", "db"), intention(2, "job", "db", action="deny")]))
    assert [entry.get("Protocol") for entry in entries.list_kind("service-defaults").value] == ["grpc", "grpc"]
    assert decide(log.store, "job", "db", "/") is False

    with pytest.raises(RequestFailed, match="jwt-provider/p, proxy-defaults/global, service-intentions/db"):
        copy(create_store([]))
    assert entries.list_kind("service-defaults").value == []
    assert (entries.get("service-intentions", "db").value or {})["JWT"] == JWT
    assert decide(log.store, "job", "db", "/") is not False

    copy(primary := create_store(own))
    copy(primary)
    assert describe_mesh(log.store) == describe_mesh(primary)
