"""Conversion of unusual snapshots, and of differences."""

import io
import tracemalloc
from collections.abc import Iterable
from typing import Any

import pytest

from discovery.features.mesh.state import State as MeshState
from discovery.features.migration.from_consul.agents import describe_protections
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.difference import encode_difference
from discovery.features.migration.snapshot.records import RecordType, split_records
from discovery.model import commands as c
from discovery.model.rpc.requests import SessionRequest
from discovery.state.containers.chunks import join_result
from discovery.state.snapshot import InvalidSnapshot, SnapshotReader
from discovery.state.store import StateStore
from discovery.syntax.timestamp import Timestamp
from tests.framework.schema import SCHEMA

from .archives import MESH, PEERING, build_archive, encode_entry, encode_record, pack, read_records


def restore(store: StateStore, chunks: Iterable[bytes]) -> StateStore:
    assert store.apply([c.RestoreChunk("id", b"".join(chunks), last=True)]) == [None]
    return store


def list_rows(store: StateStore) -> list[Any]:
    """Return all rows without the indexes of topics and deletions."""
    found: list[Any] = []
    reader = SnapshotReader(SCHEMA, lambda name, rows: found.extend(() if name.endswith(("topics", "tombstones")) else rows))
    list(reader.feed(b"".join(store.capture().chunks())))
    return found


@pytest.mark.parametrize("size", [1, 7, 4096])
def test_records_are_split_in_chunks_of_any_size(size: int) -> None:
    state = pack({"LastIndex": 1}) + b"".join(read_records())
    assert list(split_records(state[start : start + size] for start in range(0, len(state), size))) == read_records()


def test_entries_with_a_missing_protection_are_taken_over_and_listed() -> None:
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/"}, "JWT": {"Providers": [{"Name": "login"}]}}
    records = [
        *(encode_entry("service-defaults", Name=name, EnvoyExtensions=[{"Name": "builtin/lua"}]) for name in "ab"),
        encode_entry("service-intentions", Name="a", Sources=[{"Name": "web", "Permissions": [permission]}]),
        encode_entry("proxy-defaults", Name="global", Config={"envoy_new": 1}),
    ]
    conversion = Conversion(build_archive(records))
    extension, jwt = describe_protections(conversion)
    assert "EnvoyExtensions[builtin/lua] is not supported, so the proxy rejects all traffic" in extension
    assert extension.endswith("service-defaults/a, service-defaults/b")
    assert "Sources[web].Permissions.JWT" in jwt
    assert not conversion.losses


@pytest.mark.parametrize("rest", [b"\x02", b"\x02\x81", b"\x02\xc1"])
def test_corrupt_state_is_refused(rest: bytes) -> None:
    with pytest.raises(InvalidSnapshot):
        Conversion(build_archive([rest]))


@pytest.mark.parametrize(
    ("record", "loss"),
    [
        (PEERING, "peering that must be established again, with a new token and the same name: 'east'"),
        (encode_record(200, {}), "record of type 200 (unknown)"),
        (encode_record(2, {"Key": "a", "Future": "secret", "Unset": {"A": 0}}), "field DirEntry.Future"),
        (encode_record(2, {"Key": "a", "Namespace": "team"}), "object with Namespace 'team'"),
        (encode_record(3, [1]), "record of type 3 (session) that cannot be read: unexpected structure"),
        (encode_entry("future", Name="a"), "config entry 'a' of the unknown kind 'future'"),
        (
            encode_entry("service-splitter", Name="a", Splits=[1]),
            "config entry of the kind 'service-splitter' with the name 'a' that cannot be read: unexpected structure",
        ),
        (
            encode_entry("tcp-route", Name="a", Map="??").replace(pack("??"), b"\x81\x80\x01"),
            "config entry of the kind 'tcp-route' with the name 'a' that cannot be read: unexpected structure",
        ),
        (
            encode_record(32, {"Service": {"ServiceName": {"Name": "a"}}, "IP": b"\0\0\0\1", "ManualIPs": ["240.0.0.9"]}),
            "field ManualIPs ('240.0.0.9') of the service 'a'",
        ),
    ],
)
def test_data_of_newer_releases_is_named(record: bytes, loss: str) -> None:
    assert Conversion(build_archive([record])).describe_losses() == [loss]


@pytest.mark.parametrize(
    "parts",
    [
        {"PeerName": "east"},
        {"Service": {"ID": "api", "Service": "api", "PeerName": "east"}},
        {"Check": {"Node": "a", "CheckID": "api:overall-check", "PeerName": "east"}},
    ],
)
def test_imported_data_never_becomes_local(parts: dict[str, object]) -> None:
    conversion = Conversion(build_archive([encode_record(0, {"Node": "a", **parts})]))
    assert not conversion.count_rows()
    assert conversion.describe_losses() == ["data that was imported from the peer 'east', which a new peering imports again"]


def test_derived_data_of_newer_release_is_not_a_loss() -> None:
    conversion = Conversion(io.BytesIO(MESH.read_bytes()))
    assert conversion.describe_losses() == []
    addresses = {row.name: row.address for row in conversion.sections["virtual_ips"]}
    assert addresses == {"api": "240.0.0.1", "web": "240.0.0.2", "db": "240.0.0.3"}
    assert [row.issued for row in conversion.sections["virtual_ip_cursor"]] == [3]
    (defaults,) = [entry for entry in conversion.sections["config_entries"] if entry["Kind"] == "proxy-defaults"]
    assert defaults["Config"]["protocol"] == "http"


def test_checks_and_named_tokens_of_newer_releases_lose_nothing() -> None:
    check = {"Node": "a", "CheckID": "web", "Status": "passing", "Interval": "10s", "Timeout": "1s"}
    records = [
        encode_record(RecordType.REGISTRATION, {"Node": "a", "Check": check}),
        encode_record(RecordType.ACL_TOKEN, {"AccessorID": "a", "SecretID": "s", "Name": "deploy"}),
    ]
    conversion = Conversion(build_archive(records))
    assert conversion.describe_losses() == []
    assert [row.check_id for row in conversion.sections["checks"]] == ["web"]
    assert [row.name for row in conversion.sections["acl_tokens"]] == ["deploy"]


def test_struct_with_only_a_meaningful_zero_is_kept() -> None:
    check = {"EnforcingConsecutive5xx": 0}
    record = encode_entry("service-defaults", Name="web", UpstreamConfig={"Defaults": {"PassiveHealthCheck": check}})
    (entry,) = Conversion(build_archive([record])).sections["config_entries"]
    assert entry["UpstreamConfig"]["Defaults"]["PassiveHealthCheck"]["EnforcingConsecutive5xx"] == 0


def test_intentions_in_entries_keep_their_effect_and_id() -> None:
    legacy_id, created = "5561906d-753d-9785-5291-1a8fc212e6cb", Timestamp.parse("2024-05-06T07:08:09Z")
    legacy = {"Name": "web", "Action": "allow", "LegacyID": legacy_id, "LegacyCreateTime": created.to_go()}
    records = [
        encode_entry("service-intentions", Name="db", Sources=[legacy], Hash=7),
        encode_entry("service-intentions", Name="*", Sources=[{"Name": "*", "Action": "deny", "Type": "consul"}]),
        encode_entry("mesh", TransparentProxy={"MeshDestinationsOnly": True}),
    ]
    conversion = Conversion(build_archive(records))
    assert conversion.describe_losses() == []
    store = StateStore(SCHEMA)
    store.restore(conversion.encode())
    intentions = store.feature(MeshState).intentions
    assert [intentions.allows(("default", name), ("default", "db")) for name in ("web", "other")] == [True, False]
    assert intentions.table.rows[legacy_id].created_at == str(created)


def test_external_ca_is_named() -> None:
    records = [record.replace(pack("Provider") + pack("consul"), pack("Provider") + pack("aws-pca")) for record in read_records()]
    (loss,) = Conversion(build_archive(records)).describe_losses()
    assert "'aws-pca' is not supported" in loss


def test_failed_node_does_not_become_healthy() -> None:
    conversion = Conversion(build_archive(record.replace(pack("passing"), pack("critical")) for record in read_records()))
    assert conversion.failed_nodes == ["old-1"]
    assert "serfHealth" in [
        check.check_id for check in restore(StateStore(SCHEMA), conversion.encode()).catalog_reads.node_checks("old-1").value
    ]


@pytest.mark.parametrize("removed", [b"nothing at all", b"db-ext", b"old-1", b"app/", b"disk", b"deployer"])
@pytest.mark.parametrize("is_reversed", [False, True])
def test_difference_gives_same_state_as_whole_snapshot(removed: bytes, is_reversed: bool) -> None:
    changed = [record.replace(b"81 %", b"99 %") for record in read_records() if removed not in record]
    first, second = (changed, read_records()) if is_reversed else (read_records(), changed)
    old = Conversion(build_archive(first), holds_keys=True)
    store = restore(StateStore(SCHEMA), old.encode())
    store.apply(
        [c.SessionChange(SessionRequest(op="destroy", session=each)) for each in join_result(store.sessions.list_all()).value]
    )
    restore(store, encode_difference(old, Conversion(build_archive(second), old, holds_keys=True)))
    expected = restore(StateStore(SCHEMA), Conversion(build_archive(second)).encode())
    assert list_rows(store) == list_rows(expected)
    assert store.usage() == expected.usage()
    assert min(store.kv.list_under("app/").index, store.catalog_reads.node_checks("printer").index) > old.meta.index


def test_difference_restores_check_of_session_that_expired_in_the_copy() -> None:
    check = {"Node": "a", "CheckID": "lead", "Status": "passing", "Type": "session", "Definition": {"SessionName": "lead"}}
    records = [
        encode_record(RecordType.REGISTRATION, {"Node": "a"}),
        encode_record(RecordType.REGISTRATION, {"Node": "a", "Check": check}),
        encode_record(RecordType.SESSION, {"ID": "5561906d-753d-9785-5291-1a8fc212e6cb", "Node": "a", "Name": "lead"}),
    ]
    conversion = Conversion(build_archive(records))
    store = restore(StateStore(SCHEMA), conversion.encode())
    store.apply([c.SessionChange(SessionRequest(op="destroy", session=join_result(store.sessions.list_all()).value[0]))])
    assert store.catalog_reads.node_checks("a").value[0].status == "critical"
    restore(store, encode_difference(conversion, conversion))
    assert store.catalog_reads.node_checks("a").value[0].status == "passing"


@pytest.mark.parametrize("field", ["Namespace", "Partition"])
@pytest.mark.parametrize("legacy_id", ["", "5561906d-753d-9785-5291-1a8fc212e6cb"])
def test_source_in_other_scope_does_not_allow_local_service(field: str, legacy_id: str) -> None:
    sources = [
        {"Name": "web", "Action": "allow", field: "team", "LegacyID": legacy_id},
        {"Name": "*", "Action": "deny", field: "*" if field == "Namespace" else "default"},
    ]
    conversion = Conversion(build_archive([encode_entry("service-intentions", Name="db", Sources=sources)]))
    assert (
        restore(StateStore(SCHEMA), conversion.encode())
        .feature(MeshState)
        .intentions.allows(("default", "web"), ("default", "db"))
        is False
    )
    assert conversion.describe_losses() == ["field ServiceIntentions.Sources of 'db' in another namespace or partition"]


def test_keys_are_converted_without_memory_for_their_values() -> None:
    entries = ({"Key": f"{n:03}", "Value": bytes(200_000), "CreateIndex": 1, "ModifyIndex": 1} for n in range(100))
    file = build_archive(encode_record(RecordType.KEY, entry) for entry in entries)
    tracemalloc.start()
    try:
        conversion = Conversion(file)
        assert sum(map(len, conversion.encode())) > 20_000_000
        assert tracemalloc.get_traced_memory()[1] < 8_000_000
    finally:
        tracemalloc.stop()
    assert conversion.count_rows() == {"Keys": 100}


@pytest.mark.parametrize("order", [1, -1])
def test_keys_from_the_file_equal_those_in_memory(order: int) -> None:
    file = build_archive(read_records()[::order])
    assert list(Conversion(file).encode()) == list(Conversion(file, holds_keys=True).encode())
