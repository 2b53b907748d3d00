"""A follower stores no entry whose result depends on the rules of a release before 0.5.0."""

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
    with pytest.raises(MalformedMessage, match="raft_snapshot_threshold = 1"):
        receive(command)


def test_follower_accepts_an_old_transaction_with_only_keys() -> None:
    receive(c.Txn(TxnRequest(ops=[kv_op("set", "a")])))
