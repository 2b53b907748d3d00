"""`GroupClient` against processes whose replies the tests choose. Connections pass through a server port."""

import asyncio
from typing import Any

import pytest

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest, Moved, NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.identifiers import Address
from discovery.features.ranges.process import group_client
from discovery.features.ranges.process.calls import decode_error, encode_error
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest
from discovery.transport.dialer import Dialer
from tests.features.ranges.rig import RANGE, WRITE, Rig
from tests.features.ranges.rig import rig as rig


async def test_port_of_a_missing_process_counts_as_closed(rig: Rig) -> None:
    del rig.running[1]
    assert [await Dialer(None).is_port_closed(each, timeout=30) for each in rig.addresses] == [False, True, False]


async def test_passed_connections_do_not_count_at_the_server(rig: Rig) -> None:
    rig.port.max_per_client = 1
    for number, address in enumerate(list(rig.addresses)):
        rig.addresses = [address]
        rig.elect(number)
        assert await rig.client.call(RANGE, methods.KVS_APPLY, WRITE)


async def test_write_follows_the_leader_and_is_executed_once(rig: Rig) -> None:
    for number in (2, 0):
        rig.elect(number)
        assert await rig.client.call(RANGE, methods.KVS_APPLY, WRITE)
    rig.elect(1)
    assert await rig.client.call_many(RANGE, methods.KVS_APPLY, [WRITE]) == [True]
    assert [len(each.executed) for each in rig.processes] == [1, 1, 1]


async def test_error_without_a_leader_names_the_range(rig: Rig) -> None:
    del rig.running[0]
    with pytest.raises(NoLeader, match=r"range 7 has no leader: .*/0: child process 0 .*/1: not the leader"):
        await rig.client.call(RANGE, methods.KVS_APPLY, WRITE)


@pytest.mark.parametrize("is_suspended", [False, True])
@pytest.mark.parametrize("is_write", [False, True])
async def test_only_a_read_is_repeated_after_its_leader_fails(rig: Rig, is_write: bool, is_suspended: bool) -> None:
    first, has_arrived = rig.elect(0), asyncio.Event()

    async def hang() -> None:
        has_arrived.set()
        await asyncio.Event().wait()

    first.before_reply = hang
    method: Method[Any, Any] = methods.KVS_APPLY if is_write else methods.KVS_GET
    call = asyncio.create_task(rig.client.call(RANGE, method, WRITE if is_write else KeyRequest(key="a")))
    await has_arrived.wait()
    second = rig.elect(1)
    if not is_suspended:
        await first.listener.close()
    (outcome,) = await asyncio.wait_for(asyncio.gather(call, return_exceptions=True), 50)
    assert (type(outcome), len(second.executed)) == ((OutcomeUnknown, 0) if is_write else (IndexedDirEntries, 1))


async def test_one_search_ends_a_read_while_all_replicas_are_suspended(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, unanswered = rig.elect(0), []

    async def probe(_range_id: int, _is_stale: bool, address: Address) -> None:
        if leader.executed:
            unanswered.append(address)
            await asyncio.sleep(0.3)
        if leader.executed or address != rig.addresses[0]:
            raise NoLeader("no reply")

    monkeypatch.setattr(rig.client, "_probe", probe)
    monkeypatch.setattr(group_client, "_CHECK_SECONDS", 0.02)
    monkeypatch.setattr(group_client, "_GIVE_UP_SECONDS", 0.5)
    leader.before_reply = asyncio.Event().wait
    with pytest.raises(NoLeader, match="range 7 has no leader"):
        await rig.client.call(RANGE, methods.KVS_GET, KeyRequest(key="a"))
    assert unanswered == [rig.addresses[0], *rig.addresses]


@pytest.mark.parametrize(
    "error",
    [
        NoLeader("a reason"),
        OutcomeUnknown(),
        Moved("key has moved"),
        InvalidRequest("too large", status=413),
        RequestFailed('key "No cluster leader" is locked'),
        RequestFailed("No cluster leader"),
        RequestFailed("refused", status=403, kind=ErrorKind.TOKEN_UNKNOWN),
        RequestFailed("NoLeader 500 text of a client", status=403),
    ],
)
def test_errors_keep_their_kind_whatever_their_text(error: DiscoveryError) -> None:
    decoded = decode_error(encode_error(error), error.kind)
    assert decoded.kind is error.kind
    assert (type(decoded), decoded.status, str(decoded)) == (type(error), error.status, str(error))


def test_refusal_by_range_of_previous_release_is_recognized() -> None:
    assert decode_error("RequestFailed 403 ACL not found", "").kind is ErrorKind.TOKEN_UNKNOWN
