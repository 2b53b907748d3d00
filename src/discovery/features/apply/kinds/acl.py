"""Policies and roles.

`policies/NAME.hcl` has the rules of a policy. A file with a field such as `Name` is instead the body of a request to the HTTP
API. One policy may have both, so that its rules stay readable if it has a description.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from discovery.acl.identities import BUILTIN_POLICIES, GLOBAL_MANAGEMENT, INITIAL_POLICIES, REPLICATION_POLICY
from discovery.acl.lint import find_warnings
from discovery.acl.rules import InvalidRules, Match, parse
from discovery.api_client.client import StatusError
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.config.sources.read import HCL, SourceText
from discovery.config.sources.read import parse as parse_source
from discovery.config.sources.tree import ConfigError
from discovery.features.apply.cluster import Cluster
from discovery.features.apply.file_names import is_portable
from discovery.features.apply.plan import Change, Declared, Document, Effect, Stage, Stored, rank_access
from discovery.model.acl import CAS_UNSUPPORTED, AclPolicy, AclRole
from discovery.model.retired_nodes import name_retirement_policy
from discovery.server.access.tokens import check_name, complete_role
from discovery.syntax.user_files import decode_text
from discovery.validation.sizes import require_sizes

from .base import Conflict, KindWithIds, convert, create_store, decode_body, normalize, parse_file, select, warn, without

_BUILTIN_IDS: Final = {policy.id for policy in BUILTIN_POLICIES}
_SYSTEM_NAMES: Final = {GLOBAL_MANAGEMENT.name, REPLICATION_POLICY.name, *(policy.name for policy in INITIAL_POLICIES.values())}
_OWN: Final = "the token of this command has it"
_ROLE_LISTS: Final = ("Policies", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies")
_POLICY_FIELDS: Final = {"name", "description", "datacenters", "rules"}
_EMPTY_ACL: Final = create_store().acl


def _is_system_policy(name: str) -> bool:
    return fold(name) in _SYSTEM_NAMES or name.startswith(("builtin/", name_retirement_policy("")))


class _AclKind(KindWithIds):
    def write(self, cluster: Cluster, old: Stored | None, new: Document | None, /) -> None:
        if old is None:
            cluster.client.put(self.path, new)
            return
        send = cluster.client.put if new else cluster.client.delete
        try:
            send(f"{self.path}/{old.id}", new, {"cas": old.modify_index})
        except StatusError as error:
            if error.status == HTTPStatus.CONFLICT:
                raise Conflict from None
            if error.text != CAS_UNSUPPORTED:
                raise
            send(f"{self.path}/{old.id}", new)


class Policies(_AclKind):
    name = "policies"
    noun = "policy"
    path = "/v1/acl/policy"

    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        name = file.partition("/")[2].rpartition(".")[0]
        text = decode_text(file, data)
        fields = set()
        # Rules in HCL have a syntax of their own, whose errors `validate` reports.
        with suppress(*() if file.lower().endswith(".json") else (ConfigError,)):
            fields = {entry.key.lower() for entry in parse_source(SourceText(file, HCL, text)).root.entries}
        if not fields & _POLICY_FIELDS:
            return [{"Name": name, "Rules": text}]
        policy = decode_body(parse_file(file, data), AclPolicy)
        document = _normalize_policy(replace(policy, name=policy.name or name))
        return [document if "rules" in fields else without(document, "Rules")]

    def merge(self, first: Declared, second: Document, /) -> Document:
        if first.document.keys() & second.keys() != {"Name"}:
            return super().merge(first, second)
        return first.document | second

    def preserve(self, wanted: Document, stored: Document, /) -> Document:
        # A file with only rules says nothing about the other fields. Without its `Datacenters`, a policy would apply everywhere.
        return without(stored, "Rules") | wanted

    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        assert change.new is not None
        if "Rules" not in change.new:
            raise InvalidRequest(f"the policy has no rules. Add the field Rules, or the file policies/{change.name}.hcl.")
        policy = convert(change.new, AclPolicy)
        check_name("Policy", policy.name)
        require_sizes(policy)
        if ignored := parse(policy.rules).ignored:
            raise InvalidRequest("; ".join(ignored))
        for warning in find_warnings(policy.rules) if is_preview else ():
            warn(change.file, warning)

    def find_problems(
        self, changes: list[Change], _scope: Mapping[str, Sequence[str]], cluster: Cluster | None, /
    ) -> Iterator[tuple[Change, str]]:
        """Reject a deletion that would change a role."""
        deleted = {fold(change.name): change for change in changes if change.kind == self.name and not change.new}
        if cluster and deleted:
            roles = {fold(row["Name"]): row for row in cluster.read("/v1/acl/roles") or ()}
            roles |= {fold(change.name): change.new or {} for change in changes if change.kind == Roles.name}
            for role in roles.values():
                for name in deleted.keys() & map(fold, _list_policies(role)):
                    yield deleted[name], f'the role "{role["Name"]}" has it. Remove it from that role.'

    def rank(self, change: Change, /) -> tuple[int, ...]:
        assert change.new is not None
        if change.old is None:
            # No token has it yet.
            return (Stage.DEPENDENCY,)
        try:
            return (rank_access(_measure_access(change.before, change.new), _measure_access(change.new, change.before)),)
        except InvalidRules:
            return (Stage.MIXED,)

    def read(self, cluster: Cluster, patterns: Sequence[str], /) -> Iterator[Stored]:
        for stub in cluster.read("/v1/acl/policies"):
            if self.is_owned(stub["Name"], patterns) and (row := cluster.read(f"{self.path}/{stub['ID']}")):
                yield self.load(cluster, row)

    def load(self, cluster: Cluster, row: Document, /) -> Stored:
        protection = _OWN if row["ID"] in cluster.own_ids else ""
        if row["ID"] in _BUILTIN_IDS or _is_system_policy(row["Name"]):
            protection = 'it is built in, or "discovery init" manages it'
        return Stored(_normalize_policy(convert(row, AclPolicy)), row["ModifyIndex"], row["ID"], protection)

    def export(self, document: Document) -> Iterator[tuple[str, Document | bytes]]:
        name = document["Name"]
        # The name of the file is that of the policy, so it must be one that all file systems keep.
        if "/" in name or not is_portable(f"{name}.hcl"):
            yield name, document
            return
        yield f"{name}.hcl", document["Rules"].encode()
        yield name, without(document, "Rules")


def _normalize_policy(policy: AclPolicy) -> Document:
    """Return a document whose rules are what `decode_text` makes of them, so that line ends are no difference."""
    rules = decode_text(policy.name, policy.rules.encode())
    return {"Name": policy.name, "Description": policy.description, "Datacenters": policy.datacenters or [], "Rules": rules}


def _measure_access(policy: Document, other: Document) -> dict[object, float]:
    """Return the levels of a policy for all names in it and in `other`. A name without a rule has that of its longest prefix."""
    rules = parse(policy["Rules"], strict=False).rules
    levels: dict[object, float] = {}
    for subject in (*rules, *parse(other["Rules"], strict=False).rules):
        covering = [
            rule
            for rule in rules
            if rule.header == subject.header
            or (rule.resource == subject.resource and rule.match is Match.PREFIX and subject.name.startswith(rule.name))
        ]
        if rule := max(covering, key=lambda each: (each.header == subject.header, len(each.name)), default=None):
            levels |= {subject.header: rule.access or -1, (subject.header, "intentions"): rule.intention_access}
    return levels


class Roles(_AclKind):
    name = "roles"
    noun = "role"
    path = "/v1/acl/role"

    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        return [_normalize_role(decode_body(parse_file(file, data), AclRole))]

    def preserve(self, wanted: Document, stored: Document, /) -> Document:
        # A link may spell the name of its policy in any letter case.
        is_same = list(map(fold, _list_policies(wanted))) == list(map(fold, _list_policies(stored)))
        return wanted | select(stored, "Policies") if is_same else wanted

    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        role = convert(change.new or {}, AclRole)
        require_sizes(role)
        complete_role(_EMPTY_ACL, replace(role, policies=None))
        if not all(link.name for link in role.policies or ()):
            raise InvalidRequest("each item of Policies needs a Name, because IDs differ between clusters")

    def find_problems(
        self, changes: list[Change], scope: Mapping[str, Sequence[str]], cluster: Cluster | None, /
    ) -> Iterator[tuple[Change, str]]:
        policies = {fold(change.name): change.effect for change in changes if change.kind == Policies.name}
        roles = [change for change in changes if change.kind == self.name and change.new]
        stored = {fold(stub["Name"]) for stub in cluster.read("/v1/acl/policies")} if cluster and roles else set()
        for change in roles:
            for name in _list_policies(change.new or {}):
                is_unknown = not cluster and (_is_system_policy(name) or not self.is_owned(name, scope.get(Policies.name, ())))
                if name and not (is_unknown or fold(name) in stored or policies.get(fold(name)) is Effect.CREATE):
                    yield change, f'the policy "{name}" does not exist. Correct the name, or add a file for it.'

    def rank(self, change: Change, /) -> tuple[int, ...]:
        new = change.new or {}
        is_added = any(item not in change.before.get(field, ()) for field in _ROLE_LISTS for item in new.get(field, ()))
        return (Stage.ROLE,) if is_added else (Stage.RESTRICTION, 1)

    def read(self, cluster: Cluster, _patterns: Sequence[str], /) -> Iterator[Stored]:
        return (self.load(cluster, row) for row in cluster.read("/v1/acl/roles") or ())

    def load(self, cluster: Cluster, row: Document, /) -> Stored:
        protection = _OWN if row["ID"] in cluster.own_ids else ""
        return Stored(_normalize_role(convert(row, AclRole)), row["ModifyIndex"], row["ID"], protection)


def _list_policies(role: Document) -> list[str]:
    return [link.get("Name", "") for link in role.get("Policies") or ()]


def _normalize_role(role: AclRole) -> Document:
    names = {fold(link.name): link.name for link in role.policies or ()}
    role = replace(role, id="", policies=None)
    with suppress(InvalidRequest):
        # This merges repeated identities. `validate` reports the error.
        role = complete_role(_EMPTY_ACL, role)
    document: Document = without(normalize(role), "ID")
    document |= {field: sorted(document[field], key=repr) for field in _ROLE_LISTS if field in document}
    return document | ({"Policies": [{"Name": names[key]} for key in sorted(names)]} if names else {})
