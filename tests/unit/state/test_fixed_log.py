"""Fixed logs with every type of command always give the same bytes, as blocks and as snapshots.

Change the digests only as docs/contributing/formats.md says. `LOG` keeps the commands that features had before they got their own
schemas. Newer ones are in `FIXED_LOGS` of their feature (`tests/features/cases.py`).
"""

from collections.abc import Iterable
from hashlib import sha256

import pytest
from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model.authors import Author
from discovery.state.snapshot import read_rows
from discovery.state.store import StateStore
from tests.features.cases import FixedLog
from tests.framework.schema import SCHEMA

from .fixed_log import FEATURE_LOGS, LOG, apply_blocks, take_last_snapshot, take_snapshots

BLOCKS = "0050efe2336155e37d8eb3266f7e7096f7dc92b46477ae4912c2fd90ff1e845c"
SNAPSHOT = "562cf59e2c76a4b721bb1f2015e2ec4029bb560029bbd6026374e06e3eb262e8"
SNAPSHOT_AFTER_RESTORE = "8d5736d366aaeba548903c3b1b67292ab083f20b8e78ef5a3e72a6b3a9813abb"


def digest(parts: Iterable[bytes]) -> str:
    return sha256(b"".join(sha256(part).digest() for part in parts)).hexdigest()


def test_fixed_log_gives_the_recorded_blocks_and_snapshots() -> None:
    store, snapshot = take_last_snapshot()
    restore: list[c.Command] = [c.RestoreChunk("id", b"".join(snapshot), last=True)]
    assert store.apply(restore) == [None]

    found = digest(map(c.encode_block, [*LOG, restore])), digest(snapshot), digest(store.capture().chunks())
    assert found == (BLOCKS, SNAPSHOT, SNAPSHOT_AFTER_RESTORE)


def test_authors_do_not_change_the_state() -> None:
    store, author = StateStore(SCHEMA), Author("accessor", "description", "agent")
    blocks = [[replace(each, author=author) if hasattr(each, "author") else each for each in block] for block in LOG]
    for _ in apply_blocks(store, blocks):
        pass
    assert digest(store.capture().chunks()) == SNAPSHOT


@pytest.mark.parametrize("log", FEATURE_LOGS, ids=lambda log: log.name)
def test_fixed_log_of_a_feature_gives_the_recorded_blocks_and_snapshots(log: FixedLog) -> None:
    assert (digest(map(c.encode_block, log.blocks)), digest(take_snapshots(log))) == (log.blocks_digest, log.snapshots_digest)


def test_fixed_logs_have_every_command_and_section() -> None:
    blocks = [*LOG, *(block for log in FEATURE_LOGS for block in log.blocks)]
    assert {type(command) for block in blocks for command in block} | {c.RestoreChunk} == set(SCHEMA.commands.values())
    snapshots = [take_last_snapshot()[1], *([snapshot] for log in FEATURE_LOGS for snapshot in take_snapshots(log))]
    written = {name for snapshot in snapshots for name, _ in read_rows(SCHEMA, snapshot)}
    assert {name for name, _ in SCHEMA.sections.values()} - written == {"lock_delays", "restore", "scope"}
