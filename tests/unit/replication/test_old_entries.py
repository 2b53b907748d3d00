"""A follower stores no entry whose result depends on the rules of a release before 0.5.0."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model.rpc.requests import TxnRequest
from discovery.raft.errors import MalformedMessage
from discovery.raft.messages import EntryKind
from discovery.replication.received_blocks import ReceivedBlocks
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import OFTEN, fill, snapshot_files
from tests.unit.state.store_helpers import config_entry, intention, kv_op, registration, service, service_op

OLD_COMMANDS = [
    registration(service=service()),
    c.RegisterMany([c.encode_registration(registration(service=service()).request)]),
    c.Txn(TxnRequest(ops=[kv_op("set", "a"), service_op("delete", "n1")])),
    config_entry("service-defaults", "web", op="delete"),
    intention(1, "web", "db"),
]


def receive(command: c.Command) -> None:
    entry = Mock(index=1, term=1, kind=EntryKind.COMMAND, data=c.encode_block([c.KV("set", "a"), command]))
    ReceivedBlocks(SCHEMA).check(Mock(term=1, entries=[entry]), Mock(term=1))


@pytest.mark.parametrize("command", OLD_COMMANDS, ids=lambda command: type(command).__name__)
def test_follower_accepts_only_admitted_commands(command: Any) -> None:
    receive(replace(command, is_admitted=True))
    with pytest.raises(MalformedMessage, match="Stop all servers"):
        receive(command)


def test_follower_accepts_an_old_transaction_with_only_keys() -> None:
    receive(c.Txn(TxnRequest(ops=[kv_op("set", "a")])))


async def test_new_server_catches_up_despite_old_entries_before_the_snapshot(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, snapshots=replace(OFTEN, trailing=10_000)) as cluster:
        leader = await cluster.leader()
        await leader.server.replica.propose(registration("old", service=service()))
        await fill(leader, 200)
        await wait_until(lambda: snapshot_files(leader), "a snapshot")
        await leader.restart()
        new = await cluster.add_node().start()
        await wait_until(lambda: new.server.store.catalog.find_node("old"), "the new server to catch up")
