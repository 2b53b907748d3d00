"""Export of our snapshots to Consul's format.

`tests/features/migration/real_clusters/test_back_to_consul.py` gives them to a real Consul server.
"""

import io
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.features import FEATURES
from discovery.features.mesh.entries.intentions import ServiceIntentions
from discovery.features.mesh.schema import CaConfiguration, CaRoot, Intention, StoredCa, VirtualIpCursor
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.export import CLUSTER_INTERNAL, EXPORTED, LOST, Export
from discovery.features.migration.snapshot.records import RecordType, split_records
from discovery.features.migration.snapshot.releases import FIELDS, Release
from discovery.features.migration.snapshot.rows import _open_leniently
from discovery.features.peering.schema import Peering, Secrets
from discovery.model.acl import AclPolicy, AclToken, AuthMethod, BindingRule, TemplatedPolicy, TokenRow
from discovery.model.feature import Feature, Schema
from discovery.model.mesh.virtual_ips import VirtualIp
from discovery.model.records import (
    DirEntry,
    HealthCheck,
    Node,
    NodeCoordinate,
    NodeService,
    PreparedQuery,
    QueryService,
    QuerySplit,
    ServicePort,
    Session,
)
from discovery.model.snapshot_rows import ServiceRow, TopicRow
from discovery.state.config_entries import entry_topic
from discovery.syntax.timestamp import Timestamp
from discovery.wire import archive
from tests.framework.command_line import run_in_process
from tests.framework.schema import SCHEMA

from .archives import MESH, PLAIN, PROTECTED
from .states import INDEX, NEW, OLD, Generator, Sections, build_own_archive, encode_state

TIMES = (b"CreateTime", b"ExpirationTime", b"RotatedOutAt")
RECORDED = pytest.mark.parametrize(
    ("path", "release"), [(PLAIN, OLD), (PROTECTED, OLD), (MESH, NEW)], ids=["plain", "acl", "mesh"]
)


def export(release: Release, *states: bytes) -> tuple[io.BytesIO, list[str]]:
    exported = Export(SCHEMA, build_own_archive(*states), release)
    return io.BytesIO(b"".join(exported.pack())), exported.describe_losses()


def export_and_import(release: Release, sections: Sections) -> tuple[Sections, list[str]]:
    file, losses = export(release, encode_state(sections))
    conversion = Conversion(file, holds_keys=True)
    assert conversion.describe_losses() == []
    return conversion.sections, losses


def without_zeros(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: kept for key, item in value.items() if (kept := without_zeros(item))}
    return list(map(without_zeros, value)) if isinstance(value, list) else None if value == Timestamp().to_go() else value


def read_records(file: io.BytesIO) -> list[tuple[int, Any]]:
    """Return the records as Go decodes them: a missing field is the same as its zero value."""
    file.seek(0)
    records = []
    for record in split_records(archive.read_state(file)):
        value = _open_leniently(record[1:]).unpack()
        if record[0] == RecordType.CONFIG_ENTRY:
            kind, request = _open_leniently(value)
            value = request[b"Entry"]
            value = (_open_leniently(value).unpack() if kind == b"proxy-defaults" else value) | {b"Kind": kind}
        records.append((record[0], without_zeros(value)))
    return records


def without_derived(number: int, value: Any) -> Any:
    """Remove what Consul computes itself or what the import changes."""
    if number == RecordType.CONFIG_ENTRY:
        value.pop(b"Hash", None)
        if value[b"Kind"] == b"mesh":
            value.pop(b"Name", None)
        if value[b"Kind"] == b"service-intentions":
            del value[b"ModifyIndex"]
        for route in value.get(b"Routes", ()):
            route[b"Destination"].pop(b"Namespace", None)
    elif number == RecordType.ACL_TOKEN:
        value = {name: item for name, item in value.items() if name != b"Hash" and item != b"management"}
    elif number == RecordType.ACL_POLICY and value[b"ID"].startswith(b"00000000"):
        del value[b"Rules"]
    elif number == RecordType.CA_PROVIDER_STATE or number == RecordType.VIRTUAL_IP:
        del value[b"CreateIndex"], value[b"ModifyIndex"]
    elif number == RecordType.REGISTRATION:
        for name in (b"Interval", b"Timeout"):
            value.get(b"Check", {}).pop(name, None)
    elif number == RecordType.SYSTEM_METADATA:
        value = value[b"Key"], value[b"Value"]
    if isinstance(value, dict):
        # Go's times end with their zone.
        value = {name: item[:-2] if name in TIMES else item for name, item in value.items()}
    return without_zeros(value)


@RECORDED
def test_exported_records_are_those_that_consul_wrote(path: Path, release: Release) -> None:
    original = io.BytesIO(path.read_bytes())
    file, losses = export(release, b"".join(Conversion(original).encode()))
    assert losses == []
    theirs, ours = read_records(original), read_records(file)
    written = [(number, without_derived(number, value)) for number, value in theirs]
    for number, value in ours:
        if number not in (RecordType.INDEX, RecordType.TOMBSTONE):
            assert without_derived(number, value) in [each for kind, each in written if kind == number]
    own_tables = {RecordType.AUTOPILOT, RecordType.FEDERATION_STATE, RecordType.UNFINISHED_WRITES}
    assert {number for number, _ in theirs} - {number for number, _ in ours} <= own_tables
    indexes = {value[b"Key"]: value[b"Value"] for number, value in ours if number == RecordType.INDEX}
    lower = [
        value[b"Key"] for number, value in theirs if number == RecordType.INDEX if indexes.get(value[b"Key"], 0) < value[b"Value"]
    ]
    not_exported = (b"service.consul", b"node.old-", b"federation-states", b"system-metadata")
    assert [name for name in lower if not any(part in name for part in not_exported)] == []


def test_virtual_ips_return_to_consul_and_released_ones_stay_unused() -> None:
    rows = [VirtualIp("Web", "240.0.1.2", ("10.96.0.1", "fd00::1")), VirtualIp("db", "240.0.0.7")]
    rows += [VirtualIp(name, f"240.0.0.{number}", peer="east") for number, name in enumerate(["db", "imported"], 8)]
    cursor = [VirtualIpCursor(issued=300, version=1)]
    sections, losses = export_and_import(NEW, {"virtual_ips": rows, "virtual_ip_cursor": cursor})
    assert sections["virtual_ips"] == [VirtualIp("Web", "240.0.1.2"), rows[1]]
    assert sections["virtual_ip_cursor"] == cursor
    assert losses == ["manual virtual IPs: Web"]
    sections, losses = export_and_import(OLD, {"virtual_ips": rows, "virtual_ip_cursor": cursor})
    assert (sections["virtual_ips"], losses) == ([], ["manual virtual IPs: Web"])


@RECORDED
def test_recorded_state_survives_export_and_import(path: Path, release: Release) -> None:
    first = Conversion(io.BytesIO(path.read_bytes()), holds_keys=True)
    second = Conversion(export(release, b"".join(first.encode()))[0], holds_keys=True)
    assert second.count_rows() == first.count_rows()
    # `service-intentions` have the index of the import, as our clients see them.
    for sections in (first.sections, second.sections):
        sections["intentions"] = [replace(row, modify_index=0) for row in sections["intentions"]]
        for entry in sections["config_entries"]:
            if entry["Kind"] == "service-intentions":
                del entry["ModifyIndex"]
    for name in EXPORTED:
        assert sorted(second.sections[name], key=repr) == sorted(first.sections[name], key=repr), name
    assert second.meta.index > first.meta.index


@pytest.mark.parametrize("release", [OLD, NEW], ids=["old", "new"])
def test_generated_state_survives_export_and_import(release: Release) -> None:
    for seed in range(10):
        state = Generator(release, seed).create_state()
        sections, losses = export_and_import(release, state)
        assert losses == []
        for name, rows in state.items():
            found, expected = (without_zeros(msgspec.to_builtins(each, enc_hook=str)) for each in (sections[name], rows))
            assert found == expected, (seed, name)


def test_listed_fields_have_the_spelling_of_our_structs() -> None:
    generator = Generator(NEW, 0)
    generator.create_state()
    for struct_type in (ServiceIntentions, Intention, CaRoot, CaConfiguration, AclToken, NodeCoordinate):
        generator.create(struct_type)
    assert {(struct, field) for struct, names in FIELDS.items() for field in NEW.select(names)} - generator.fields == set()


def test_each_section_is_exported_internal_or_lost() -> None:
    assert sorted([*EXPORTED, *CLUSTER_INTERNAL, *LOST]) == sorted(name for name, _ in SCHEMA.sections.values())


@pytest.mark.parametrize("is_range", [False, True])
def test_table_of_a_new_feature_is_reported_as_a_loss(is_range: bool) -> None:
    schema = Schema([*FEATURES, Feature("later", sections={200: ("later_rows", str)})])
    states = [encode_state({})] * is_range + [encode_state({"later_rows": ["row"]}, schema=schema)]
    assert Export(schema, build_own_archive(*states), NEW).describe_losses() == ["table later_rows"]


def test_keys_of_ranges_are_exported_without_locks_of_ended_sessions() -> None:
    live, released, deleted = Session(id="live"), Session(id="released"), Session(id="deleted", behavior="delete")
    locks = [DirEntry(key=f"a/{each.id}", session=each.id, modify_index=7) for each in (deleted, live, released)]
    main: Sections = {"kv": [DirEntry(key="b")], "sessions": [live], "range_loaded_rows": [DirEntry(key="a/live")]}
    file, losses = export(OLD, encode_state(main), encode_state({"kv": locks, "sessions": [live, released, deleted]}, 2 * INDEX))
    conversion = Conversion(file, holds_keys=True)
    assert [(row.key, row.session) for row in conversion.sections["kv"]] == [("a/live", "live"), ("a/released", ""), ("b", "")]
    assert (conversion.sections["sessions"], losses) == ([live], [])
    assert conversion.meta.index > 2 * INDEX


def test_check_gets_the_spelling_of_its_node() -> None:
    sections, _ = export_and_import(OLD, {"nodes": [Node(node="Db")], "checks": [HealthCheck(node="db", check_id="disk")]})
    assert sections["checks"][0].node == "Db"


def test_policies_without_hash_get_different_ones() -> None:
    policies = [AclPolicy(id=access, name=access, rules=f'acl = "{access}"') for access in ("read", "write")]
    sections, _ = export_and_import(OLD, {"acl_policies": policies})
    assert len({policy.hash for policy in sections["acl_policies"] if policy.hash}) == 2


def build_entry(kind: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"Kind": kind, "Name": name, "CreateIndex": 1, "ModifyIndex": 1, **fields}


def build_intentions(name: str, *sources: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return build_entry("service-intentions", name, Sources=list(sources), **fields)


def test_intentions_never_allow_more_after_the_export() -> None:
    def allow(**http: Any) -> list[dict[str, Any]]:
        return [{"Action": "allow", "HTTP": http}]

    entries = [
        build_intentions(
            "db",
            {"Name": "plain", "Action": "allow"},
            {"Name": "path", "Permissions": allow(PathExact="/a")},
            {"Name": "header", "Permissions": allow(Header=[{"Name": "x", "Contains": "y"}])},
            {"Name": "remote", "Peer": "other", "Action": "allow"},
        ),
        build_intentions("login", {"Name": "jwt", "Action": "allow"}, JWT={"Providers": [{"Name": "sso"}]}),
    ]
    sections, losses = export_and_import(OLD, {"config_entries": entries})
    actions = {row.source_name: row.action for row in sections["intentions"]}
    assert actions == {"plain": "allow", "path": "deny", "header": "deny", "jwt": "deny"}
    assert len({row.id for row in sections["intentions"]}) == 4
    assert [loss.partition(": ")[2] for loss in losses] == ["header => db, jwt => login, path => db", "remote => db"]
    sections, losses = export_and_import(NEW, {"config_entries": entries})
    actions = {source["Name"]: source.get("Action") for entry in sections["config_entries"] for source in entry["Sources"]}
    assert actions == {"plain": "allow", "path": None, "header": "deny", "remote": "allow", "jwt": "allow"}
    assert losses == [
        "conditions of intentions, which deny all connections instead (Permissions.HTTP.Header.Contains): header => db"
    ]


def test_intentions_entry_has_the_index_that_clients_saw() -> None:
    entry = build_intentions("db", {"Name": "web", "Action": "allow"})
    topic = TopicRow(entry_topic("service-intentions", "db"), 77)
    sections, _ = export_and_import(NEW, {"config_entries": [entry], "topics": [topic]})
    assert sections["config_entries"][0]["ModifyIndex"] == 77


@pytest.mark.parametrize("release", [OLD, NEW])
def test_protocol_that_applies_is_written_into_service_defaults(release: Release) -> None:
    entries = [
        build_entry("proxy-defaults", "global", Config={"protocol": "http"}),
        build_entry("service-defaults", "inherits", MaxInboundConnections=5),
        build_entry("service-defaults", "own", MaxInboundConnections=5, Protocol="grpc"),
        build_entry("service-defaults", "plain"),
    ]
    sections, _ = export_and_import(release, {"config_entries": entries})
    assert [entry.get("Protocol", "") for entry in sections["config_entries"]] == ["", "http", "grpc", ""]


def test_stored_route_gets_the_defaults_that_consul_fills_in_only_at_a_write() -> None:
    rule = {"Matches": [{"Method": "get"}], "Services": [{"Name": "web"}]}
    sections, _ = export_and_import(NEW, {"config_entries": [build_entry("http-route", "shop", Rules=[rule])]})
    match = {"Method": "GET", "Path": {"Match": "prefix", "Value": "/"}}
    assert sections["config_entries"][0]["Rules"] == [{"Matches": [match], "Services": [{"Name": "web", "Weight": 1}]}]


def test_number_that_consul_cannot_load_is_a_loss() -> None:
    entry = build_entry("ingress-gateway", "in", Defaults={"MaxConnections": 2**32, "MaxPendingRequests": 2**32 - 1})
    sections, losses = export_and_import(NEW, {"config_entries": [entry]})
    assert without_zeros(sections["config_entries"][0]["Defaults"]) == {"MaxPendingRequests": 2**32 - 1}
    assert losses == ["field Defaults.MaxConnections of ingress-gateway entries: in"]


def test_secondary_ca_is_exported_without_its_intermediate_key() -> None:
    roots = [CaRoot(id="root", root_cert="ROOT"), CaRoot(id="root/intermediate", active=True, intermediate_certs=["SUB"])]
    ca = StoredCa(cluster_id="id", provider="consul", config={}, private_key="KEY")
    records = dict(read_records(export(OLD, encode_state({"ca_roots": roots, "ca_authority": [ca]}))[0]))
    assert records[RecordType.CA_ROOT] == {b"ID": b"root", b"RootCert": b"ROOT", b"Active": True, b"IntermediateCerts": [b"SUB"]}
    assert RecordType.CA_PROVIDER_STATE not in records


NEWER_DATA: Sections = {
    "etcd": [b"row"],
    "peerings": [Peering(id="1", name="east"), Peering(id="2", name="west")],
    "peering_secrets": [Secrets("1", active="SECRET4")],
    "peer_nodes": [Node(node="imported", peer_name="east")],
    "nodes": [Node(node="n")],
    "services": [ServiceRow("n", NodeService(id="gw", service="gw", kind="api-gateway", ports=[ServicePort("http", 80)]))],
    "acl_policies": [AclPolicy(id="p", name="p", rules='service_match "*-db" { policy = "deny" }\nmesh = "read"')],
    "acl_tokens": [
        TokenRow("old", "SECRET1", legacy_type="client", legacy_rules='key "" { policy = "read" }'),
        TokenRow("templated", "SECRET2", templated_policies=(TemplatedPolicy("builtin/dns"),)),
    ],
    "acl_auth_methods": [AuthMethod(name="ci", type="jwt"), AuthMethod(name="sso", type="oidc")],
    "acl_binding_rules": [BindingRule(id="rule", auth_method="ci", bind_type="policy")],
    "config_entries": [
        build_entry("mesh", "mesh"),
        build_entry("rate-limit", "global"),
        build_entry("service-resolver", "web", RequestTimeout="1s"),
    ],
    "intentions": [Intention(id="other", source_ns="team", source_name="a", destination_ns="default", destination_name="b")],
    "ca_authority": [StoredCa(cluster_id="id", provider="vault", config={"token": "SECRET3", "namespace": "team"})],
}
ALWAYS_LOST = {
    "all data of etcd's API",
    "auth methods and their binding rules of the type oidc: sso",
    "binding rules of the type policy: rule",
    "config entries of the kind rate-limit: global",
    "effect of service_match in policies, so their tokens may get less or MORE access: p",
    "field Ports of services: gw",
    "field TemplatedPolicies of tokens: templated",
    "peering that must be established again, with a new token and the same name: east, west",
}
LOST_BEFORE_NEW = {
    "config entries of the kind mesh: mesh",
    "effect of mesh in policies, so their tokens may get less or MORE access: p",
    "field RequestTimeout of service-resolver entries: web",
    "kind of service api-gateway: gw",
    "settings of Vault, without which the CA may not sign: Namespace",
}
LOST_AFTER_OLD = {"intentions of other namespaces: other", "permissions of tokens from before Consul 1.4: old"}


@pytest.mark.parametrize(
    ("release", "further"), [(OLD, LOST_BEFORE_NEW), (Release(1, 15, 0), LOST_BEFORE_NEW | LOST_AFTER_OLD), (NEW, LOST_AFTER_OLD)]
)
def test_data_that_the_release_is_missing_is_listed_and_not_written(release: Release, further: set[str]) -> None:
    file, losses = export(release, encode_state(NEWER_DATA))
    assert set(losses) == ALWAYS_LOST | further
    state = b"".join(archive.read_state(file))
    assert not any(
        word in state for word in (b"rate-limit", b"Ports", b"TemplatedPolicies", b"BindType", b"imported", b"SECRET4")
    )
    assert (b"RequestTimeout" in state) == (b"intention-format" in state) == (release == NEW)


def test_command_stops_at_losses_unless_they_are_accepted(tmp_path: Path) -> None:
    (tmp_path / "ours.snap").write_bytes(build_own_archive(encode_state(NEWER_DATA)).read())
    command, target = ("snapshot", "export", "-format", "consul", "-release=1.16.4"), tmp_path / "theirs.snap"
    refused = run_in_process(*command, "ours.snap", target.name, directory=tmp_path)
    assert (refused.code, target.exists(), "pass -accept-losses" in refused.err) == (1, False, True)
    assert all(loss in refused.out for loss in ALWAYS_LOST)
    assert "SECRET" not in refused.out
    assert run_in_process(*command, "-accept-losses", "ours.snap", target.name, directory=tmp_path).code == 0
    assert target.stat().st_mode & 0o777 == 0o600
    assert archive.verify(io.BytesIO(target.read_bytes())).version == 1


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("ours.snap", "new.snap"), "expected three numbers"),
        (("-release=1.7.0", "ours.snap", "new.snap"), "expected 1.8.7 or later"),
        (("-release=1.8.7", "-format=etcd", "ours.snap", "new.snap"), "Unknown format"),
        (("-release=1.8.7", "ours.snap", "./ours.snap"), "is the snapshot itself"),
        (("-release=1.8.7", "ours.snap", "."), "is a directory"),
        (("-release=1.8.7", str(PLAIN), "new.snap"), "Consul wrote this snapshot"),
        (("-release=1.8.7", "short.snap", "new.snap"), "failed to read snapshot file"),
    ],
    ids=["no release", "old release", "format", "same file", "directory", "of Consul", "damaged"],
)
def test_command_refuses_wrong_arguments(arguments: tuple[str, ...], error: str, tmp_path: Path) -> None:
    data = build_own_archive(encode_state({})).read()
    (tmp_path / "ours.snap").write_bytes(data)
    (tmp_path / "short.snap").write_bytes(data[:-20])
    result = run_in_process("snapshot", "export", *arguments, directory=tmp_path)
    assert (result.code, error in result.err) == (1, True), result.err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ours.snap", "short.snap"]


def test_split_becomes_its_heaviest_part() -> None:
    service = QueryService(service="shop", tags=["eu"], splits=[QuerySplit(["green"], 10), QuerySplit(["blue"], 90)])
    query = PreparedQuery(id="8f246b77-f3e1-4f88-9b48-8ec93abf3e05", name="shop", service=service)
    sections, losses = export_and_import(NEW, {"queries": [query]})
    assert [(each.service.tags, each.service.splits) for each in sections["queries"]] == [(["eu", "blue"], None)]
    assert ["heaviest part" in each and "shop (now blue)" in each for each in losses] == [True]
