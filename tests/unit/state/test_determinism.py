"""Determinism: the same log leads to the same snapshot bytes on every server."""

import hashlib
import os
import random
import subprocess
import sys
from collections.abc import Callable, Sequence

from hypothesis import given
from hypothesis import strategies as st

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.state.store import StateStore
from tests.framework.paths import ROOT
from tests.framework.schema import SCHEMA, decode_block

from .commands import commands
from .store_helpers import check, coordinates, deregistration, encode_snapshot, query, registration, service, session, uuid

logs = st.lists(commands, min_size=1, max_size=40)


def apply_log(log: Sequence[c.Command], store: StateStore | None = None) -> StateStore:
    store = store or StateStore(SCHEMA)
    store.apply(log)
    return store


@given(logs, st.integers(1, 10))
def test_block_boundaries_do_not_affect_the_state(log: list[c.Command], size: int) -> None:
    whole, parts = StateStore(SCHEMA), StateStore(SCHEMA)
    results = whole.apply(log)
    by_parts = [result for start in range(0, len(log), size) for result in parts.apply(log[start : start + size])]
    assert [repr(result) for result in results] == [repr(result) for result in by_parts]
    assert encode_snapshot(whole) == encode_snapshot(parts)


@given(logs)
def test_encoding_a_block_does_not_affect_the_state(log: list[c.Command]) -> None:
    assert encode_snapshot(apply_log(decode_block(c.encode_block(log)))) == encode_snapshot(apply_log(log))


@given(logs, logs)
def test_snapshot_plus_remaining_log_equals_the_whole_log(before: list[c.Command], after: list[c.Command]) -> None:
    continued = apply_log(before)
    restored = StateStore(SCHEMA)
    restored.restore(continued.capture().chunks())
    assert [repr(result) for result in restored.apply(after)] == [repr(result) for result in continued.apply(after)]
    assert encode_snapshot(restored) == encode_snapshot(continued)


@given(logs)
def test_every_command_has_a_result_and_an_index(log: list[c.Command]) -> None:
    store = StateStore(SCHEMA)
    results = store.apply(log)
    assert len(results) == len(log) == store.index
    assert all(
        isinstance(result, RequestFailed)
        or type(result).__name__ in ("NoneType", "bool", "str", "tuple", "TxnResponse", "RegisterManyResponse")
        for result in results
    )


@given(logs)
def test_failed_command_does_not_change_the_snapshot(log: list[c.Command]) -> None:
    store = StateStore(SCHEMA)
    for command in log:
        before, index = encode_snapshot(store), store.index
        result = store.apply([command])[0]
        if isinstance(result, RequestFailed) or getattr(result, "errors", None):
            store.index = index
            assert encode_snapshot(store) == before, command
            store.index = index + 1


PROGRAM = """
import sys
sys.path[:0] = sys.argv[1:3]
from tests.unit.state.test_determinism import digest_of_random_log
print(digest_of_random_log())
"""


def digest_of_random_log() -> str:
    """Return the digest of the state after a pseudo-random log with a fixed seed."""
    rng = random.Random(20)
    store = StateStore(SCHEMA)
    for _ in range(60):
        store.apply([random_command(rng) for _ in range(20)])
    return hashlib.sha256(encode_snapshot(store)).hexdigest()


def random_command(rng: random.Random) -> c.Command:
    node, key = f"n{rng.randrange(5)}", f"k/{rng.randrange(30)}"
    name = f"s{rng.randrange(4)}"
    session_id = uuid(rng.randrange(1, 6))
    choices: list[Callable[[], c.Command]] = [
        lambda: c.KV("set", key, str(rng.random()).encode()),
        lambda: c.KV("delete", key),
        lambda: c.KV("lock", key, b"x", session=session_id),
        lambda: c.KV("delete-tree", key[:3]),
        lambda: session(int(session_id[-1]), node, behavior=rng.choice(["release", "delete"])),
        lambda: registration(node, service=service(name, tags=[f"t{rng.randrange(3)}" for _ in range(3)])),
        lambda: registration(node, checks=[check(f"c{rng.randrange(3)}", rng.choice(["passing", "critical"]))]),
        lambda: deregistration(node),
        lambda: coordinates(**{node: rng.random()}),
        lambda: query(rng.randrange(3), f"q{rng.randrange(5)}"),
    ]
    return rng.choice(choices)()


def test_hash_seed_does_not_affect_the_state() -> None:
    digests = set()
    for seed in ("0", "1", "424242"):
        command = [sys.executable, "-c", PROGRAM, str(ROOT), str(ROOT / "src")]
        run = subprocess.run(command, env={**os.environ, "PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True)
        digests.add(run.stdout.strip())
    assert digests == {digest_of_random_log()}
