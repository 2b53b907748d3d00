"""Tables for the parts of the core that are not given the schema yet."""

from collections.abc import Iterable

from discovery.model.feature import Schema

from . import FEATURES as _ALL

SCHEMA = Schema(_ALL)
decode_block = SCHEMA.decode_block
BY_NAME = SCHEMA.capabilities
FEATURES = tuple(BY_NAME.values())
BY_COMMAND = {command: each for each in FEATURES for command in each.commands}
BY_METHOD = {method: each for each in FEATURES for method in each.methods}
SERVERS_ONLY = frozenset(method for method in SCHEMA.methods.values() if method.servers_only)


def encode_known() -> str:
    return " ".join(sorted(BY_NAME))


def find_unknown(names: Iterable[str]) -> list[str]:
    return sorted(name for name in names if name not in BY_NAME)
