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

BLOCKS = "315f215f9b18c0881241027781d0d21acb608cb04a804d0b4b4b6dcc9cdfd300"
SNAPSHOT = "9d1ded8f60f67e07fea8a6eeab5d7080ed664602a959a9e78bb5560df47462e8"
SNAPSHOT_AFTER_RESTORE = "6485862de9105f13bce71fd17a869429781c40f919216b164935b216c1a28613"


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
