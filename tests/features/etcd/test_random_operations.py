"""Random operations give the same responses and events here and on etcd, with revisions counted from the first write."""

from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest
from msgspec.structs import asdict

from discovery.features.etcd.state import operations as o
from tests.features.etcd.state.helpers import RandomOperations
from tests.framework.features.etcd.helpers import Client, run_etcd_agent, run_real_etcd

_REQUESTS: dict[type, str] = {
    o.Put: "request_put",
    o.Range: "request_range",
    o.DeleteRange: "request_delete_range",
    o.Txn: "request_txn",
}
_TARGETS = ("version", "create_revision", "mod_revision", "value", "lease")


def to_fields(record: Any) -> dict[str, Any]:
    """Return the fields of the protobuf message for an operation or a condition."""
    fields = asdict(record)
    match record:
        case o.Txn():
            fields["compare"] = list(map(to_fields, record.compare))
            for branch in ("success", "failure"):
                fields[branch] = [{_REQUESTS[type(each)]: to_fields(each)} for each in fields[branch]]
        case o.Compare():
            del fields["number"], fields["value"]
            fields[_TARGETS[record.target]] = record.value if record.target == o.TARGET_VALUE else record.number
        case o.Compact():
            return {"revision": record.revision}
        case o.LeaseGrant():
            return {"ID": record.id, "TTL": record.ttl}
        case o.LeaseRevoke():
            return {"ID": record.id}
    return fields


class Server:
    """Client that records the revisions of its server."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._first = self._last = client.call("Put", key=b"a").header.revision
        self._watch = client.open("Watch")
        self._watch.send(create_request={"key": b"\0", "range_end": b"\0", "prev_kv": True})
        assert self._watch.receive().created

    def choose(self, seed: int) -> o.Operation:
        return RandomOperations(Random(seed), [*range(self._first, self._last + 1)[-15:], 10**9]).any()

    def run(self, seed: int) -> object:
        operation = self.choose(seed)
        try:
            response = self._client.call(type(operation).__name__, **to_fields(operation))
        except grpc.RpcError as error:
            return error.code(), error.details()
        if response.header.revision == self._last:
            return self._describe(response)
        self._last = response.header.revision
        return self._describe(response), self._describe(self._watch.receive())

    def _describe(self, value: Any, name: str = "") -> object:
        if isinstance(value, int | bytes | str):
            return value - self._first if isinstance(value, int) and name.endswith("revision") else value
        if not hasattr(value, "ListFields"):
            return list(map(self._describe, value))
        ignored = ("cluster_id", "member_id", "raft_term")
        return {field.name: self._describe(each, field.name) for field, each in value.ListFields() if field.name not in ignored}


@pytest.mark.parametrize("operations", [500, pytest.param(2000, marks=pytest.mark.long)])
def test_responses_and_events_equal_those_of_etcd(operations: int, tmp_path: Path) -> None:
    with (
        run_etcd_agent(tmp_path) as agent,
        run_real_etcd(tmp_path) as real_etcd,
        Client(agent.address) as client,
        Client(real_etcd) as real_client,
    ):
        ours, real = Server(client), Server(real_client)
        for seed in range(operations):
            if seed % 20 == 0:
                agent.put("a", b"takes no revision")
            operation = ours.choose(seed)
            assert ours.run(seed) == real.run(seed), operation
