"""States of our servers for the export: archives with given rows, and generated rows."""

import io
import random
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import inspect
from msgspec.structs import replace

from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.rules import fill_defaults
from discovery.features.migration.snapshot.releases import Release
from discovery.model.acl import AclPolicy, AclRole, AuthMethod, BindingRule, TokenRow
from discovery.model.feature import Schema
from discovery.model.records import DirEntry, HealthCheck, Node, NodeService, PreparedQuery, QueryTemplate, Session
from discovery.model.snapshot_rows import ServiceRow
from discovery.state.snapshot import Snapshot
from discovery.syntax.timestamp import Timestamp
from discovery.wire import archive
from tests.framework.samples.archives import pack
from tests.framework.schema import SCHEMA

OLD, NEW = Release(1, 8, 7), Release(1, 16, 4)
INDEX = 5000
Sections = Mapping[str, Sequence[Any]]


def encode_state(sections: Sections, index: int = INDEX, schema: Schema = SCHEMA) -> bytes:
    return b"".join(Snapshot(schema, index, {name: list(rows).copy for name, rows in sections.items()}).chunks())


def build_own_archive(*states: bytes) -> io.BytesIO:
    return io.BytesIO(pack(archive.ArchiveMeta(archive.OWN_VERSION, "2-1-1", 1, 2, None, {}, 1, 0), b"".join(states)))


class Generator:
    """Source of rows that set the fields of a release. Seed 0 sets all of them, and other seeds some."""

    def __init__(self, release: Release, seed: int) -> None:
        self._release, self._random, self._share = release, random.Random(seed), 0.7 if seed else 1
        self.fields: set[tuple[str, str]] = set()
        """Names of the structs and fields that were set."""

    def create(self, struct_type: Any, **given: Any) -> Any:
        values = {}
        for field in msgspec.structs.fields(struct_type):
            if field.encode_name.encode() in self._release.list_fields(struct_type) and self._random.random() < self._share:
                self.fields.add((struct_type.__name__, field.encode_name))
                values[field.name] = self._create_value(inspect.type_info(field.type), field.encode_name)
        return struct_type(**values | given)

    def _create_value(self, info: Any, name: str) -> Any:
        number = self._random.randrange(1, 1000)
        match info:
            case inspect.UnionType():
                return self._create_value(info.types[0], name)
            case inspect.StructType():
                return self.create(info.cls)
            case inspect.ListType():
                return [self._create_value(info.item_type, name)]
            case inspect.DictType():
                return {f"key{number}": self._create_value(info.value_type, "")}
            case inspect.CustomType():
                return info.cls(number * 10**9)
            case inspect.StrType() if name.endswith(("Time", "At")):
                return str(Timestamp(number * 10**9))
            case inspect.StrType() if name.endswith("ID"):
                return self._create_id()
        scalars = {"BoolType": True, "IntType": number, "FloatType": number / 8, "BytesType": b"\xff\0"}
        return scalars.get(type(info).__name__, f"text{number}")

    def _create_id(self) -> str:
        return f"{self._random.getrandbits(32):08x}-0000-4000-8000-000000000000"

    def create_state(self) -> dict[str, list[Any]]:
        """Return rows that refer to each other, with one entry of each kind but `service-intentions`."""
        node = self.create(Node, node="node", id=self._create_id())
        service = self.create(NodeService, id="web", service="web", kind="connect-proxy", tags=["a"])
        # Consul has this field, but its catalog does not store it.
        service = replace(service, locally_registered_as_sidecar=False)
        owner = {"node": "node", "service_id": "web", "service_name": "web", "service_tags": ["a"]}
        check = self.create(HealthCheck, check_id="check", status="passing", interval="", timeout="", **owner)
        session = self.create(Session, id=self._create_id(), node="node", ttl="1h")
        policy = self.create(AclPolicy, id=self._create_id(), name="policy", rules='acl = "read"', hash=b"hash")
        role = self.create(AclRole, id=self._create_id(), name="role", policies=None)
        token = TokenRow(self._create_id(), self._create_id(), "token", (policy.id,), (role.id,), created=10**9, create_index=1)
        template = replace(self.create(QueryTemplate), type="name_prefix_match")
        kinds = [kind for kind in KINDS if kind != "service-intentions" and self._release.list_fields(KINDS[kind])]
        names = {"proxy-defaults": "global", "mesh": "mesh"}
        entries = (
            fill_defaults(self.create(KINDS[kind], kind=kind, name=names.get(kind, kind), create_index=1, modify_index=2))
            for kind in sorted(kinds)
        )
        return {
            "nodes": [node],
            "services": [ServiceRow("node", service)],
            "checks": [check],
            "sessions": [session],
            "kv": [self.create(DirEntry, key="key", session=session.id)],
            "queries": [self.create(PreparedQuery, id=self._create_id(), template=template, session=session.id)],
            "acl_policies": [policy],
            "acl_roles": [role],
            "acl_tokens": [token],
            "acl_auth_methods": [self.create(AuthMethod, name="method", type="jwt")],
            "acl_binding_rules": [self.create(BindingRule, id=self._create_id(), auth_method="method", bind_type="role")],
            "config_entries": [msgspec.to_builtins(entry, enc_hook=str) for entry in entries],
        }
