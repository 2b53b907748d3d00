"""Encoding of command blocks."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.features.mesh.schema import ConfigEntryChange
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.syntax.duration import Duration
from tests.features.cases import collect_cases
from tests.framework.schema import SCHEMA, decode_block
from tests.unit.state.commands import commands

blocks = st.lists(commands, max_size=20)


@given(blocks)
def test_decoded_block_equals_encoded_block(block: list[c.Command]) -> None:
    assert decode_block(c.encode_block(block)) == block


@pytest.mark.parametrize("count", [0, 1, 15, 16, 17, 65_535, 65_536])
def test_joined_block_equals_encoded_block_at_any_length(count: int) -> None:
    command = c.KV("set", "k", b"v", flags=2**64 - 1)
    assert c.join_block([c.encode_command(command)] * count) == c.encode_block([command] * count)


@given(blocks)
def test_joined_block_equals_encoded_block(block: list[c.Command]) -> None:
    assert c.join_block([c.encode_command(command) for command in block]) == c.encode_block(block)


def test_decode_restores_untyped_values_and_durations() -> None:
    config = {"text": "x", "list": [1, 2.5, None, True], "map": {"deep": {}}}
    proxy = m.NodeService(id="p", service="p", proxy=m.Proxy(config=config), connect=m.Connect(sidecar_service=config))
    check = m.HealthCheck(check_id="c", definition=m.CheckDefinition(interval=Duration(5)))
    block: list[c.Command] = [
        c.Register(r.RegisterRequest(node="n", service=proxy, checks=[check])),
        ConfigEntryChange(r.ConfigEntryRequest(op="upsert", kind="mesh", name="mesh", entry=config)),
        c.AutopilotChange(m.AutopilotConfig(last_contact_threshold=Duration(7))),
        c.RestoreChunk("id", b"\x00\xff", last=True),
    ]
    decoded = decode_block(c.encode_block(block))
    assert decoded == block
    assert isinstance(decoded[2], c.AutopilotChange)
    assert type(decoded[2].config.last_contact_threshold) is Duration


def test_command_tags_never_change() -> None:
    tags = {kind.__name__: kind.__struct_config__.tag for kind in SCHEMA.commands.values()}
    core = {
        "Skipped": 0, "KV": 1, "Register": 2, "Deregister": 3, "SessionChange": 4, "Txn": 5, "PreparedQueryChange": 6,
        "SplitQueryChange": 95,
        "CoordinateBatch": 9, "AutopilotChange": 10, "ReapTombstones": 11, "RestoreChunk": 12, "RegisterMany": 13, "AclSet": 14,
        "AclDelete": 15, "AclBootstrap": 16, "UseNewRules": 21, "UseExclusiveNames": 29, "OriginChange": 132,
    }  # fmt: skip
    assert sorted(tags.items()) == sorted([*core.items(), *collect_cases("COMMAND_TAGS")])


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91\x91\x63", b"\x91\x92\x01\x05", b"\x90\x90", b"\x80"])
def test_decode_rejects_invalid_blocks(data: bytes) -> None:
    with pytest.raises(msgspec.MsgspecError):
        decode_block(data)
