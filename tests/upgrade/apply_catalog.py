"""Program that applies a block of commands from its input, and prints the results and the catalog. It runs with each release."""

import sys
from typing import Any

import msgspec

from discovery.model.errors import DiscoveryError
from discovery.model.feature import Schema
from discovery.state.store import StateStore


def apply(block: bytes) -> list[Any]:
    """Return for each command its result, and the index, nodes, services and checks after it."""
    schema = Schema(())
    store, outcomes = StateStore(schema), []
    for command in schema.decode_block(block):
        [result] = store.apply([command])
        tables: tuple[Any, ...] = (store.catalog.nodes, store.catalog.services, store.catalog.checks)
        rows = [[table.rows[key] for key in sorted(table.rows)] for table in tables]
        outcomes.append([[result.status, result.text] if isinstance(result, DiscoveryError) else result, store.index, rows])
    decoded: list[Any] = msgspec.json.decode(msgspec.json.encode(outcomes, enc_hook=int))
    return decoded


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(apply(sys.stdin.buffer.read())))
