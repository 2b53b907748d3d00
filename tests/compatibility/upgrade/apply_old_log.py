"""Program that applies logs with the store of a release before 0.5.0. `old_logs.py` describes its input and its output."""

import sys
from importlib import import_module
from importlib.util import find_spec

import msgspec


def apply(logs: list[list[bytes]]) -> list[object]:
    commands, create_store = import_module("discovery.model.commands"), import_module("discovery.state.store").StateStore
    has_features = find_spec("discovery.model.feature")
    schema = has_features and import_module("discovery.model.feature").Schema(import_module("discovery.features").FEATURES)
    results: list[object] = []
    for blocks in logs:
        store = create_store(schema) if schema else create_store()
        # This drops the fields that the release does not have.
        decoded = [(schema or commands).decode_block(block) for block in blocks]
        failures = [
            isinstance(each, Exception) or bool(getattr(each, "errors", None)) for block in decoded for each in store.apply(block)
        ]
        results.append((list(map(commands.encode_block, decoded)), failures, b"".join(store.capture().chunks())))
    return results


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.msgpack.encode(apply(msgspec.msgpack.decode(sys.stdin.buffer.read()))))
