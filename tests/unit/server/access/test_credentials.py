"""Tokens without a server: checks before a write, confirmation by the primary datacenter, and the cluster id at the port."""

import logging
import uuid
from contextlib import nullcontext
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.acl.identity import ANONYMOUS_ACCESSOR, PermissionDenied, TokenUnchecked, TokenUnknown
from discovery.acl.permissions import KEY, Access
from discovery.acl.settings import AccessOptions, TokenSlots
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model.acl import AclLink, AclPolicy, AclRole, AclToken, NodeIdentity, ServiceIdentity, TemplatedPolicy, TokenRow
from discovery.model.rpc import methods
from discovery.server.access import tokens
from discovery.server.access.port import PENDING_ID, PortGate, Restriction
from discovery.server.access.remote_tokens import RemoteTokens
from discovery.state.acl import AccessControl
from discovery.state.store import StateStore
from discovery.syntax.duration import Duration
from discovery.transport import connection_types
from discovery.transport.tls_handshake import HandshakeRefused
from tests.framework.schema import SCHEMA
from tests.unit.server.access.rig import create_resolver
from tests.unit.server.readers import create_reader

SECOND = 10**9
NOW = 1000 * SECOND
ID = [f"{digit * 8}-0000-0000-0000-000000000000" for digit in "0123456789"]
POLICY = AclPolicy(id=ID[1], name="own", rules='key "a" { policy = "read" }')
ROLE_POLICY = AclPolicy(id=ID[2], name="of-role", rules='key "b" { policy = "read" }')
ROLE = AclRole(id=ID[3], name="team", policies=[AclLink(ID[2])])
TOKEN = TokenRow(ID[4], ID[5], policies=(POLICY.id,), roles=(ROLE.id,))
LOCAL = TokenRow(ID[6], ID[7], policies=(POLICY.id,), local=True, auth_method="jwt", expires=2 * NOW, legacy_rules="#")
ANONYMOUS = TokenRow(ANONYMOUS_ACCESSOR, "anonymous")


def create_store() -> StateStore:
    store = StateStore(SCHEMA)
    store.apply(
        [c.AclSet(auth_methods=[a.AuthMethod(name="jwt", type="jwt")], policies=[POLICY, ROLE_POLICY, GLOBAL_MANAGEMENT])]
    )
    assert isinstance(store.apply([c.AclSet(roles=[ROLE], tokens=[TOKEN, LOCAL, ANONYMOUS])])[0], tuple)
    return store


@pytest.fixture
def acl() -> AccessControl:
    return create_store().acl


# --- Checks before a write --------------------------------------------------------------------------------------------


def create(**fields: Any) -> Any:
    return lambda acl: tokens.create_token(acl, AclToken(**fields), NOW)


def update(now: int = NOW, **fields: Any) -> Any:
    return lambda acl: tokens.update_token(acl, AclToken(**{"accessor_id": LOCAL.accessor, "local": True, **fields}), now)


def write_policy(policy: AclPolicy = POLICY, **fields: Any) -> Any:
    return lambda acl: tokens.complete_policy(acl, replace(policy, **fields))


def write_role(**fields: Any) -> Any:
    return lambda acl: tokens.complete_role(acl, replace(ROLE, **fields))


@pytest.mark.parametrize(
    ("write", "problem"),
    [
        (create(accessor_id=TOKEN.accessor), "AccessorID is already in use"),
        (create(secret_id=TOKEN.secret), "SecretID is already in use"),
        (create(accessor_id=TOKEN.secret), "AccessorID is already in use"),
        (create(secret_id=TOKEN.accessor), "SecretID is already in use"),
        (create(accessor_id="short"), "lookup by accessor"),
        (create(secret_id="short"), "not a valid UUID"),
        (create(secret_id=ID[0]), "reserved"),
        (create(auth_method="jwt"), "outside of Login"),
        (create(rules="#"), "Rules cannot"),
        (create(expiration_ttl=Duration(-1)), "should be > 0"),
        (create(expiration_ttl=Duration(NOW), expiration_time=2 * NOW), "both"),
        (create(expiration_time=NOW - 1), "before CreateTime"),
        (create(expiration_ttl=Duration(60 * SECOND - 1)), "less than"),
        (create(expiration_ttl=Duration(36500 * 86400 * SECOND + 1)), "more than"),
        (create(policies=[AclLink(ROLE.id)]), "policy with ID"),
        (create(roles=[AclLink(name=POLICY.name)]), "role with name"),
        (create(local=True, service_identities=[ServiceIdentity("web", ["dc1"])]), "local token"),
        (update(accessor_id=ID[9]), "Cannot find"),
        (update(LOCAL.expires), "Cannot find"),
        (update(secret_id=ID[9]), "SecretID"),
        (update(local=False), "local mode"),
        (update(auth_method="other"), "AuthMethod"),
        (update(expiration_ttl=Duration(NOW)), "expiration"),
        (update(expiration_time=3 * NOW), "expiration"),
        (write_policy(id="short"), "invalid UUID"),
        (write_policy(id=ID[9]), "cannot find"),
        (write_policy(id=""), "already exists"),
        (write_policy(name=ROLE_POLICY.name), "already exists"),
        (write_policy(name=""), "no Name"),
        (write_policy(id="", name="a/b/c"), "invalid Name"),
        (write_policy(name="Builtin/a"), "prefixed"),
        (write_policy(GLOBAL_MANAGEMENT, rules=""), "Rules"),
        (write_policy(GLOBAL_MANAGEMENT, datacenters=["dc1"]), "Datacenters"),
        (lambda acl: tokens.check_policy_deletion(GLOBAL_MANAGEMENT), "not permitted"),
        (write_role(id=ID[9]), "cannot find"),
        (write_role(id=""), "already exists"),
        (write_role(name="a/b"), "invalid Name"),
        (write_role(name="a" * 257), "invalid Name"),
        (write_role(policies=[AclLink(ID[9])]), "No such policy"),
        (write_role(node_identities=[NodeIdentity("n1")]), "datacenter"),
    ],
)
def test_invalid_write_is_refused(acl: AccessControl, write: Any, problem: str) -> None:
    with pytest.raises(DiscoveryError, match=problem):
        write(acl)


NODE = NodeIdentity("n1", "dc1")
DNS = TemplatedPolicy("builtin/dns")
SERVICES = [
    ServiceIdentity(name, list(where) or None) for name, where in zip("aabbccd", ["2", "1", "1", "", "", "1", ""], strict=True)
]
MERGED = [ServiceIdentity("a", ["1", "2"]), ServiceIdentity("b", ["1"]), ServiceIdentity("c", ["1"]), ServiceIdentity("d")]
LINKS = [AclLink(name=ROLE_POLICY.name), AclLink(POLICY.id), AclLink(ROLE_POLICY.id)]


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (create(), {"expires": 0, "created": NOW, "local": False}),
        (create(accessor_id=ID[8], secret_id=ID[9], local=True), {"accessor": ID[8], "secret": ID[9], "local": True}),
        (create(expiration_ttl=Duration(60 * SECOND)), {"expires": NOW + 60 * SECOND}),
        (create(expiration_time=NOW + 86400 * SECOND), {"expires": NOW + 86400 * SECOND}),
        (
            create(name="a", description="b", templated_policies=[DNS]),
            {"name": "a", "description": "b", "templated_policies": (DNS,)},
        ),
        (create(policies=LINKS, roles=[AclLink(name="team"), AclLink(ROLE.id)]), {"policies": (ID[2], ID[1]), "roles": (ID[3],)}),
        (create(service_identities=SERVICES), {"service_identities": tuple(MERGED)}),
        (create(node_identities=[NODE, NODE]), {"node_identities": (NODE,)}),
        (lambda acl: tokens.create_token(acl, AclToken(auth_method="jwt"), NOW, is_login=True), {"auth_method": "jwt"}),
        (update(), {"policies": (), "legacy_rules": "", "expires": LOCAL.expires, "secret": LOCAL.secret, "auth_method": "jwt"}),
        (update(secret_id=LOCAL.secret, auth_method="jwt", expiration_time=LOCAL.expires), {"expires": LOCAL.expires}),
        (update(accessor_id=TOKEN.accessor, local=False), {"roles": ()}),
        (write_policy(rules="", datacenters=["dc1"]), {"id": POLICY.id, "rules": "", "datacenters": ["dc1"]}),
        (write_policy(name="a/b", datacenters=[]), {"name": "a/b", "datacenters": None}),
        (write_policy(GLOBAL_MANAGEMENT, name="renamed"), {"name": "renamed"}),
        (write_role(name="a" * 256), {"name": "a" * 256}),
        (write_role(policies=LINKS), {"id": ROLE.id, "policies": [AclLink(ID[2]), AclLink(ID[1])], "node_identities": None}),
        (
            write_role(service_identities=SERVICES, node_identities=[NODE] * 2),
            {"service_identities": MERGED, "node_identities": [NODE]},
        ),
    ],
)
def test_valid_write_stores_what_was_requested(acl: AccessControl, write: Any, expected: dict[str, Any]) -> None:
    row = write(acl)
    assert {field: getattr(row, field) for field in expected} == expected


def test_new_objects_get_ids_and_secrets_of_their_own(acl: AccessControl) -> None:
    rows = [create()(acl), create()(acl), tokens.create_management_token(ID[9], "", NOW)]
    ids = [write_policy(id="", name="new")(acl).id, write_role(id="", name="new")(acl).id]
    ids += [value for row in rows for value in (row.accessor, row.secret)]
    assert len(set(map(uuid.UUID, ids))) == len(ids)


@pytest.mark.parametrize(("datacenters", "expected"), [(["dc1"], "b"), (["dc1", "dc2"], "ab")])
async def test_policy_applies_only_in_its_datacenters(datacenters: list[str], expected: str) -> None:
    secondary = Secondary()
    secondary.store.apply([c.AclSet(policies=[replace(POLICY, datacenters=datacenters)])])
    assert await secondary.read() == expected


# --- Secondary datacenters --------------------------------------------------------------------------------------------


class Secondary:
    """Resolver of `dc2`, whose store begins as a copy of `primary`. `error` is raised by calls to the primary datacenter."""

    def __init__(self, **options: Any) -> None:
        self.primary, self.store = create_store(), create_store()
        self.now = 1000.0
        self.error: DiscoveryError | None = None
        access = AccessOptions(
            enabled=True, allow_by_default=False, primary_datacenter="dc1", tokens=TokenSlots(replication="copier"), **options
        )
        remote = RemoteTokens(access, "dc2", self._call, lambda: self.now)
        self.resolver = create_resolver(
            create_reader(self.store),
            access,
            datacenter="dc2",
            log=DecisionLog(lambda: self.now),
            primary=remote,
            clock=lambda: self.now,
        )

    async def _call(self, datacenter: str, method: Any, request: Any) -> Any:
        assert datacenter == request.datacenter == "dc1"
        if self.error is not None:
            raise self.error
        acl = self.primary.acl
        if method != methods.ACL_TOKEN_READ:
            assert request.token == "copier"
            if method == methods.ACL_ROLE_BATCH_READ:
                return a.RoleBatchResponse(roles=list(acl.linked(request.role_ids, acl.roles)) or None)
            return a.PolicyBatchResponse(policies=list(acl.linked(request.policy_ids, acl.policies)) or None)
        assert (request.token, request.token_id_type) == (request.token_id, a.SECRET)
        if (row := acl.find_token(request.token)) is None:
            raise TokenUnknown
        links = {name: list(map(AclLink, getattr(row, name))) for name in ("policies", "roles")}
        return a.TokenResponse(token=replace(AclToken(accessor_id=row.accessor, secret_id=row.secret, local=row.local), **links))

    async def read(self, secret: str = TOKEN.secret) -> str:
        """Return the keys that a token may read, or the type of the error."""
        try:
            authorizer = (await self.resolver.resolve(secret)).authorizer
        except DiscoveryError as error:
            return type(error).__name__
        return "".join(key for key in "ab" if authorizer.allows(KEY, Access.READ, key))


DENY = {"down_policy": "deny"}
COPIES = {"replicate_tokens": True}
DENIED, UNCHECKED, UNKNOWN = PermissionDenied.__name__, TokenUnchecked.__name__, TokenUnknown.__name__
DELETION = c.AclDelete(tokens=[TOKEN.accessor])


@pytest.mark.parametrize(
    ("options", "change", "expected"),
    [
        *((options, c.AclSet(), "ab") for options in ({}, DENY, COPIES, DENY | COPIES)),
        *((options, DELETION, UNKNOWN) for options in ({}, DENY, DENY | COPIES)),
        (COPIES, DELETION, "ab"),
        ({}, c.AclSet(tokens=[replace(TOKEN, roles=())]), "a"),
        (DENY | COPIES, c.AclSet(tokens=[replace(TOKEN, roles=())]), DENIED),
        (DENY | COPIES, c.AclSet(tokens=[replace(TOKEN, policies=())]), DENIED),
        ({}, c.AclSet(policies=[replace(POLICY, rules="", hash=b"new")]), "ab"),
        (DENY, c.AclSet(policies=[replace(POLICY, rules="", hash=b"new")]), DENIED),
        (DENY, c.AclSet(policies=[replace(ROLE_POLICY, rules="", hash=b"new")]), DENIED),
        (DENY, c.AclSet(roles=[replace(ROLE, policies=None, hash=b"new")]), DENIED),
        (DENY, c.AclDelete(roles=[ROLE.id]), DENIED),
        (DENY, c.AclDelete(policies=[POLICY.id, ROLE_POLICY.id]), DENIED),
    ],
)
@pytest.mark.parametrize("seconds", [30, -1])
async def test_change_in_the_primary_applies_when_the_cache_expires(
    options: Any, change: Any, expected: str, seconds: int
) -> None:
    """Replication has stopped. A clock that goes back ends the cache too."""
    secondary = Secondary(**options)
    assert await secondary.read() == "ab"
    secondary.primary.apply([change])
    assert await secondary.read() == "ab"
    secondary.now += seconds
    assert await secondary.read() == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, ["ab", "", "NoLeader"]), (COPIES, ["ab", "", "a"]), (DENY, [UNCHECKED] * 3), (DENY | COPIES, [UNCHECKED] * 3)],
)
async def test_down_policy_decides_in_an_outage(options: Any, expected: list[str]) -> None:
    secondary = Secondary(**options)
    await secondary.read()
    secondary.now, secondary.error = secondary.now + 30, NoLeader()
    assert [await secondary.read(secret) for secret in (TOKEN.secret, "", LOCAL.secret)] == expected


async def test_policies_that_cannot_be_compared_are_not_confirmed() -> None:
    secondary = Secondary(**DENY, **COPIES)
    assert await secondary.read("") == ""
    secondary.error = NoLeader()
    assert await secondary.read(LOCAL.secret) == DENIED


async def test_local_token_is_valid_only_where_it_is_stored() -> None:
    assert await Secondary().read(LOCAL.secret) == UNKNOWN
    secondary = Secondary(**DENY, **COPIES)
    secondary.primary.apply([c.AclDelete(tokens=[LOCAL.accessor])])
    secondary.store.apply([DELETION])
    assert [await secondary.read(secret) for secret in (LOCAL.secret, TOKEN.secret)] == ["a", UNKNOWN]


@pytest.mark.parametrize(("options", "expected"), [(DENY, "---"), (COPIES, "+++"), (DENY | COPIES, "-+-")])
async def test_stored_token_is_used_at_once_only_while_it_is_confirmed(options: Any, expected: str) -> None:
    def find() -> str:
        try:
            secondary.resolver.find(TOKEN.secret)
        except TokenUnknown:
            return "-"
        return "+"

    secondary = Secondary(**options)
    found = find()
    await secondary.read()
    found += find()
    secondary.now += 30
    assert found + find() == expected


@pytest.mark.parametrize("report_only", [False, True])
async def test_outdated_state_confirms_no_token(report_only: bool) -> None:
    options = AccessOptions(enabled=True, report_only=report_only)
    resolver = create_resolver(
        create_reader(create_store()), options, datacenter="", log=DecisionLog(float), find_source=lambda: "refused"
    )
    with nullcontext() if report_only else pytest.raises(PermissionDenied):
        await resolver.resolve(TOKEN.secret)


async def test_token_is_looked_up_only_after_the_replay() -> None:
    async def replay() -> None:
        store.apply([DELETION])

    store, options = create_store(), AccessOptions(enabled=True)
    resolver = create_resolver(create_reader(store), options, datacenter="", log=DecisionLog(float), wait_for_state=replay)
    with pytest.raises(TokenUnknown):
        await resolver.resolve(TOKEN.secret)


@pytest.mark.parametrize("secret", [TOKEN.secret, ""])
@pytest.mark.parametrize("change", [c.AclDelete(roles=[ROLE.id]), c.AclSet(policies=[replace(ROLE_POLICY, rules="")])])
def test_watch_reports_only_changed_permissions(secret: str, change: c.Command) -> None:
    store, calls = create_store(), []
    if not secret:
        store.apply([c.AclSet(tokens=[replace(ANONYMOUS, roles=TOKEN.roles)])])
    resolver = create_resolver(create_reader(store), AccessOptions(enabled=True), datacenter="", log=DecisionLog(float))
    resolver.on_change(secret, lambda: calls.append("cancelled"))()
    cancel = resolver.on_change(secret, lambda: calls.append("changed"))
    store.apply([c.AclSet(roles=[replace(ROLE, description="same rules")])])
    assert calls == []
    store.apply([change])
    assert calls == ["changed"]
    cancel()


# --- The server port --------------------------------------------------------------------------------------------------

CLOSED = Restriction(frozenset({"Open"}), "reason")


@pytest.mark.parametrize(
    ("restriction", "own_id", "method", "presented", "error"),
    [
        (None, "id", "Other", "", None),
        (CLOSED, "id", "Open", "", None),
        (CLOSED, "id", "Other", "id", None),
        (CLOSED, "id", "Other", "wrong \ud800", PermissionDenied),
        (CLOSED, "", "Other", "", PermissionDenied),
        (CLOSED, PENDING_ID, "Other", PENDING_ID, NoLeader),
        (replace(CLOSED, is_provisional=True), "id", "Other", "", NoLeader),
    ],
)
def test_restricted_port_needs_the_cluster_id(restriction: Any, own_id: str, method: str, presented: str, error: Any) -> None:
    gate = PortGate(lambda: restriction, lambda: own_id, logging.getLogger(__name__))
    with pytest.raises(error) if error else nullcontext():
        gate.check_call(method, presented)
    gate.check_connection(connection_types.RPC)
    with pytest.raises(HandshakeRefused) if restriction else nullcontext():
        gate.check_connection(connection_types.GRPC)
