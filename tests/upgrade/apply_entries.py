"""Program that applies changes of entries and intentions from its input, and prints the outcomes. It runs with each release."""

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import msgspec

from discovery.features import FEATURES
from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.mesh.state import State as MeshState
from discovery.model.errors import DiscoveryError
from discovery.model.feature import Schema
from discovery.state.store import StateStore

Run = tuple[list[dict[str, Any]], bytes]
"""Entries that a backup has brought without a check, and a block of commands."""


def apply(runs: list[Run], admit: Callable[[StateStore, Any], Any] | None) -> list[Any]:
    """Return for each command its result and the state after it. `admit` raises an error, or returns the command for the log."""
    schema, outcomes = Schema(FEATURES), []
    for entries, block in runs:
        store = StateStore(schema)
        store.feature(MeshState).sections()["config_entries"].load(entries)
        for command in schema.decode_block(block):
            try:
                logged = admit(store, command) if admit else command
                if admit:
                    # Only the previous leader logs a write that the rules refuse, which would shift the later indexes.
                    store.try_change(partial(store.feature(MeshState).handlers()[type(logged)], logged))
                [result] = store.apply([logged])
            except DiscoveryError as error:
                result = error
            shown = [result.status, result.text] if isinstance(result, DiscoveryError) else result
            outcomes.append([shown, store.index, store.feature(MeshState).read_configuration().value])
    decoded: list[Any] = msgspec.json.decode(msgspec.json.encode(outcomes))
    return decoded


def admit_as_previous_leader(store: StateStore, command: Any) -> Any:
    rpc, writer, problems = (
        import_module(f"discovery.features.mesh.{name}") for name in ("rpc.entries", "leader.entry_writer", "entries.problems")
    )
    if not isinstance(command, ConfigEntryChange):
        if command.request.op == "delete":
            return command
        rpc._require_same_source(store, command.request)
    list(writer._check(store, command))
    if isinstance(command, ConfigEntryChange):
        list(problems.refuse_new_problems(store.config_entries, command.request))
    writer.refuse_new_protections(store, command.request)
    return command


if __name__ == "__main__":
    given = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=list[Run])
    sys.stdout.buffer.write(msgspec.json.encode(apply(given, admit_as_previous_leader if sys.argv[1] == "leader" else None)))
