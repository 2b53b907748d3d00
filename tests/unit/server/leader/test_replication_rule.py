"""A secondary datacenter reaches the state of the primary one from every earlier state, shown with generated pairs of states.

The replicators and the stores are real. The log and the link between the datacenters are simulated.
"""

import asyncio
import contextlib
import random
from collections.abc import Iterator, Sequence
from itertools import count
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.acl.settings import AccessOptions
from discovery.base.errors import NoLeader, RequestFailed
from discovery.base.redaction import HIDDEN
from discovery.features.mesh.chains.checker import ChainChecker
from discovery.features.mesh.schema import ReplicationStart, needs_space
from discovery.features.mesh.state import State as MeshState
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model.rpc import methods
from discovery.server import leader
from discovery.server.access.sources import list_sources
from discovery.server.endpoints.acl_base import summarize
from discovery.server.leader import acl_replication
from discovery.server.leader.copying import Replication
from discovery.state.acl import with_hash
from discovery.state.store import StateStore
from discovery.tasks import Pacing
from discovery.telemetry import Metrics
from tests.framework.plugins.tiers import split_examples
from tests.framework.schema import SCHEMA
from tests.unit.server.leader.primaries import (
    LOG,
    PERMISSIONS,
    Log,
    choose_seeds,
    create_mesh_copier,
    create_store,
    describe_mesh,
    generate_mesh_history,
    resolve,
)
from tests.unit.state.store_helpers import config_entry, intention, uuid

separate_entries = mock.patch.object(leader, "MAX_BLOCK_BYTES", 0)
"""Gives each group its own log entry, as in a large round, so that a leader can stop after any of them."""


# --- Policies, roles and tokens ---

IDS = [uuid(number) for number in range(1, 6)]
NAMES = ["a", "A", "b", "c", "d", "e"]
SECRETS = [uuid(number) for number in range(11, 17)]


def generate_acl_history(rng: random.Random, times: Iterator[int]) -> list[c.Command]:
    """Return changes with so few ids, names and secrets that they are swapped and reused."""

    def links() -> tuple[str, ...]:
        return tuple(rng.sample(IDS, rng.randrange(3)))

    def change() -> c.Command:
        key, name, text = rng.choice(IDS), rng.choice(NAMES), rng.choice("xy")
        role = a.AclRole(id=key, name=name, policies=list(map(a.AclLink, links())) or None)
        token = a.TokenRow(key, rng.choice(SECRETS), text, links(), links(), local=rng.random() < 0.2, created=next(times))
        writes = [c.AclSet(policies=[with_hash(a.AclPolicy(id=key, name=name, rules=text))]), c.AclSet(roles=[with_hash(role)])]
        deletions = [c.AclDelete(policies=[key]), c.AclDelete(roles=[key]), c.AclDelete(tokens=[key])]
        return rng.choice([*[*writes, c.AclSet(tokens=[token])] * 3, *deletions])

    return [change() for _ in range(rng.randrange(50))]


def describe_acl(store: StateStore) -> list[object]:
    """Return the replicated objects as clients see them."""
    acl = store.acl
    tokens = [replace(acl.show_token(row), hash=None) for row in acl.tokens.rows.values() if not row.local]
    rows: list[Any] = [*acl.policies.rows.values(), *map(acl.show_role, acl.roles.rows.values()), *tokens]
    return sorted((replace(row, create_index=0, modify_index=0) for row in rows), key=repr)


class Datacenters:
    """Primary datacenter and the leader of a secondary one. With `is_consul`, the hashes of tokens are not ours."""

    def __init__(self, secondary: StateStore, *, is_consul: bool = False) -> None:
        self.log = Log(secondary)
        self.primary = StateStore(SCHEMA)
        self.hides_secrets = False
        self.batch_reads = 0
        self._is_consul = is_consul
        self._requests: dict[str, asyncio.Future[None]] = {}
        self._request_made = resolve(None)
        self._task: asyncio.Task[None] | None = None
        options = AccessOptions(enabled=True, primary_datacenter="dc1", replicate_tokens=True)
        link = SimpleNamespace(
            name="dc1", call=self._call, add_replication=lambda copier: Replication(copier, "dc1", AsyncMock(), Metrics(), LOG)
        )
        self.replicator = acl_replication.AclReplicator(
            replica=cast(Any, self.log), options=options, primary=cast(Any, link), log=LOG
        )

    async def run_round(self, primary: StateStore) -> None:
        """Answer one query of each list, and wait for the next ones, or for the loss of the leadership."""
        self.primary = primary
        if self._task is None or self._task.done():
            self._requests.clear()
            self._task = asyncio.create_task(self.replicator.run())
            await self._wait_for_requests(self._task)
        while self._requests:
            self._requests.popitem()[1].set_result(None)
        await self._wait_for_requests(self._task)

    async def _wait_for_requests(self, task: asyncio.Task[None]) -> None:
        while len(self._requests) < 3 and not task.done():
            self._request_made = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._request_made, task], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            assert isinstance(task.exception(), NoLeader)

    async def _call(self, method: Any, request: Any) -> Any:
        if method in (methods.ACL_POLICY_LIST, methods.ACL_ROLE_LIST, methods.ACL_TOKEN_LIST):
            self._requests[method] = asyncio.get_running_loop().create_future()
            if not self._request_made.done():
                self._request_made.set_result(None)
            await self._requests[method]
        acl, index = self.primary.acl, self.primary.index
        tokens = [acl.show_token(row) for row in acl.tokens.rows.values() if not row.local]
        if self._is_consul:
            tokens = [replace(token, hash=token.description.encode()) for token in tokens]
        if method == methods.ACL_POLICY_LIST:
            return a.PolicyListResponse(index=index, policies=[summarize(a.AclPolicyStub, p) for p in acl.policies.rows.values()])
        if method == methods.ACL_ROLE_LIST:
            return a.RoleBatchResponse(index=index, roles=list(map(acl.show_role, acl.roles.rows.values())))
        if method == methods.ACL_TOKEN_LIST:
            return a.TokenListResponse(index=index, tokens=[summarize(a.AclTokenStub, token) for token in tokens])
        self.batch_reads += 1
        if method == methods.ACL_POLICY_BATCH_READ:
            return a.PolicyBatchResponse(policies=acl.linked(request.policy_ids, acl.policies))
        found = [self._spoil(token) for token in tokens if token.accessor_id in request.accessor_ids]
        return a.TokenBatchResponse(tokens=found, redacted=self.hides_secrets)

    def _spoil(self, token: a.AclToken) -> a.AclToken:
        if token.description == "unstorable":
            return replace(token, description="\ud800")
        return replace(token, secret_id=HIDDEN) if self.hides_secrets else token


@pytest.fixture(scope="module", autouse=True)
def small_batches() -> Iterator[None]:
    with mock.patch.multiple(acl_replication, _BATCH=2, _PACING=Pacing(max_retry_seconds=0, unchanged_seconds=0)):
        yield


@split_examples(short=60, long=200)
@given(choose_seeds(100), st.booleans())
def test_acl_copies_reach_each_state_in_one_round(rng: random.Random, is_consul: bool) -> None:
    async def run() -> None:
        times = count(1)
        pair = Datacenters(create_store(generate_acl_history(rng, times)), is_consul=is_consul)
        secondary, history = pair.log.store, list[c.Command]()
        for _ in range(4):
            # A restore returns to an earlier point, and the same indexes then stand for other changes.
            history = history[: rng.randrange(len(history) + 1)] if rng.random() < 0.6 else history
            history += generate_acl_history(rng, times)[: rng.choice([0, 3, 50])]
            if rng.random() < 0.3:
                pair.log.limit = rng.randrange(8)
                with separate_entries:
                    await pair.run_round(create_store(generate_acl_history(rng, times)))
                pair.log.limit = -1
            primary = create_store(history)
            taken = {part for row in primary.acl.tokens.rows.values() if not row.local for part in (row.accessor, row.secret)}
            own = [row for row in secondary.acl.tokens.rows.values() if row.local and not {row.accessor, row.secret} & taken]
            await pair.run_round(primary)
            assert describe_acl(secondary) == describe_acl(primary), pair.replicator.status().last_error_message
            assert [row for row in secondary.acl.tokens.rows.values() if row.local] == own
            work = secondary.index, pair.batch_reads
            await pair.run_round(primary)
            assert (secondary.index, pair.batch_reads) == work

    asyncio.run(run())


@separate_entries
def test_renamed_policy_keeps_its_rules_at_every_change_of_leader() -> None:
    def name_policies(names: str) -> StateStore:
        policies = [a.AclPolicy(id=key, name=name, rules=key) for key, name in zip(IDS, names, strict=True)]
        return create_store([c.AclSet(policies=list(map(with_hash, policies)))])

    async def run(limit: int) -> None:
        pair, primary = Datacenters(name_policies("abcde")), name_policies("eabcd")
        pair.log.limit = limit
        await pair.run_round(primary)
        assert {key: row.rules for key, row in pair.log.store.acl.policies.rows.items()} == {key: key for key in IDS}
        pair.log.limit = -1
        await pair.run_round(primary)
        assert describe_acl(pair.log.store) == describe_acl(primary)

    for limit in range(12):
        asyncio.run(run(limit))


@pytest.mark.parametrize("kind", ["policies", "roles"])
def test_denial_that_moves_from_a_deleted_object_is_never_absent(kind: str) -> None:
    def create_state(rules: dict[str, str]) -> StateStore:
        if kind == "policies":
            policies = [a.AclPolicy(id=key, name=text, rules=text) for key, text in rules.items()]
            return create_store([c.AclSet(policies=list(map(with_hash, policies)))])
        policies = [a.AclPolicy(id=text, name=text, rules=text) for text in ("deny", "allow")]
        roles = [a.AclRole(id=key, name=text, policies=[a.AclLink(text)]) for key, text in rules.items()]
        return create_store([c.AclSet(policies=list(map(with_hash, policies)), roles=list(map(with_hash, roles)))])

    before, primary = {IDS[0]: "deny", IDS[1]: "allow"}, create_state({IDS[1]: "deny"})

    async def copy() -> list[bytes]:
        pair = Datacenters(create_state(before))
        await pair.run_round(primary)
        return pair.log.blocks

    follower = create_state(before)
    token = a.TokenRow(IDS[0], SECRETS[0], policies=tuple(IDS), roles=tuple(IDS))
    for block in asyncio.run(copy()):
        follower.apply(SCHEMA.decode_block(block))
        assert "deny" in [source.rules for source in list_sources(follower.acl, token, "dc2")]
    assert describe_acl(follower) == describe_acl(primary)


@pytest.mark.parametrize("hides_secrets", [False, True])
def test_token_that_cannot_be_stored_delays_no_revocation(hides_secrets: bool) -> None:
    policy = c.AclSet(policies=[with_hash(a.AclPolicy(id=IDS[0], name="a"))])
    narrowed, deleted, replaced = (a.TokenRow(IDS[n], SECRETS[n], policies=(IDS[0],), created=1) for n in (1, 2, 3))
    later = [a.TokenRow(IDS[0], SECRETS[0], "unstorable"), replace(narrowed, policies=())]
    later.append(replace(replaced, secret=SECRETS[4], created=2))

    async def run() -> None:
        pair = Datacenters(create_store([policy, c.AclSet(tokens=[narrowed, deleted, replaced])]))
        pair.hides_secrets = hides_secrets
        await pair.run_round(create_store([policy, c.AclSet(tokens=later)]))
        found = {row.secret: row.policies for row in pair.log.store.acl.tokens.rows.values()}
        assert found == {narrowed.secret: ()} | ({} if hides_secrets else {SECRETS[4]: (IDS[0],)})
        assert "some tokens were not copied" in pair.replicator.status().last_error_message

    asyncio.run(run())


# --- Config entries and intentions ---


def copy_mesh(primary: StateStore, log: Log) -> None:
    """Run one round of the replication on a new leader, and raise its error."""
    create_mesh_copier(log)(primary)


def create_secondary(history: Sequence[c.Command]) -> Log:
    return Log(create_store([*history, ReplicationStart("dc1")]))


@split_examples(short=50, long=150)
@given(choose_seeds(150))
def test_entries_and_intentions_reach_each_state_in_one_round(rng: random.Random) -> None:
    history = generate_mesh_history(rng)
    log = create_secondary(history)
    if rng.random() < 0.3:
        log.limit = rng.randrange(12)
        with separate_entries, contextlib.suppress(NoLeader):
            copy_mesh(create_store(generate_mesh_history(rng)), log)
        log.limit = -1
    primary = create_store([*history[: rng.choice([0, len(history) // 2, len(history)])], *generate_mesh_history(rng)])
    copy_mesh(primary, log)
    assert describe_mesh(log.store) == describe_mesh(primary)
    index = log.store.index
    copy_mesh(primary, log)
    assert log.store.index == index


@split_examples(short=15, long=150)
@given(choose_seeds(150))
def test_any_entries_are_copied_in_one_log_entry(rng: random.Random) -> None:

    history = generate_mesh_history(rng)
    log = create_secondary(history)
    primary = create_store([*history[: rng.choice([0, len(history)])], *generate_mesh_history(rng)])
    for _ in range(2):
        copy_mesh(primary, log)
        assert describe_mesh(log.store) == describe_mesh(primary)
        assert len(log.blocks) <= 1


@separate_entries
def test_separate_log_entries_of_a_plain_copy_keep_denials_and_valid_chains() -> None:
    before = [*write_split_services("http")[:3], intention(2, "thief", "*", action="deny")]
    log, follower = create_secondary(before), create_store(before)
    copy_mesh(primary := create_store(write_split_services("grpc")), log)
    for block in log.blocks:
        follower.apply(SCHEMA.decode_block(block))
        ChainChecker(follower.config_entries.find, "dc1").measure("web")
        assert follower.feature(MeshState).intentions.allows(("default", "thief"), ("default", "web")) is False
    assert describe_mesh(follower) == describe_mesh(primary)


def test_copy_leaves_the_exported_services_that_were_written_meanwhile() -> None:
    log = create_secondary([config_entry("exported-services", "default")])

    def write_before_proposal(_command: c.Command) -> bool:
        return log.store.apply([config_entry("exported-services", "default", Meta={"from": "dc2"})]) == [True]

    log.has_space = write_before_proposal
    copy_mesh(create_store([*write_split_services("http"), config_entry("exported-services", "default", Meta={})]), log)
    assert log.store.config_entries.find("service-splitter", "web")
    assert (log.store.config_entries.find("exported-services", "default") or {})["Meta"] == {"from": "dc2"}


def test_full_disk_holds_back_only_deletions_that_depend_on_a_write() -> None:
    entries = [config_entry("service-resolver", "web", Subsets={"v1": {}}), config_entry("terminating-gateway", "out")]
    history = [*entries, config_entry("service-resolver", "api", Redirect={"Service": "web", "ServiceSubset": "v1"})]
    history += [config_entry("service-defaults", "shop", Protocol="http"), config_entry("service-router", "shop")]
    log = create_secondary([*history, intention(1, "job", "db")])
    log.has_space = lambda command: not needs_space(command)
    with pytest.raises(RequestFailed, match="no space"):
        copy_mesh(create_store([config_entry("service-resolver", "api"), intention(2, "job", "api")]), log)
    assert log.store.config_entries.find("service-resolver", "web")
    assert not log.store.config_entries.find("terminating-gateway", "out")
    assert log.store.feature(MeshState).intentions.list_all().value == []


def write_split_services(protocol: str) -> list[c.Command]:
    return [
        *(config_entry("service-defaults", name, Protocol=protocol) for name in ("web", "api")),
        config_entry("service-splitter", "web", Splits=[{"Weight": 50}, {"Weight": 50, "Service": "api"}]),
        config_entry("service-intentions", "web", Sources=[{"Name": "job", "Permissions": PERMISSIONS}]),
        intention(1, "thief", "web", action="deny"),
    ]


@separate_entries
def test_no_log_entry_ends_without_the_splitter_or_the_denial() -> None:
    log, primary = create_secondary(write_split_services("http")), create_store(write_split_services("grpc"))
    copy_mesh(primary, log)
    follower = create_store(write_split_services("http"))
    for block in log.blocks:
        follower.apply(SCHEMA.decode_block(block))
        assert follower.config_entries.get("service-splitter", "web").value
        assert follower.feature(MeshState).intentions.allows(("default", "thief"), ("default", "web")) is False
    assert describe_mesh(follower) == describe_mesh(primary)


def test_denial_that_moves_to_another_destination_is_never_absent() -> None:
    before = [intention(1, "thief", "*", action="deny")]
    log, primary = create_secondary(before), create_store([intention(2, "thief", "web", action="deny")])
    copy_mesh(primary, log)
    follower = create_store(before)
    for block in log.blocks:
        follower.apply(SCHEMA.decode_block(block))
        assert follower.feature(MeshState).intentions.allows(("default", "thief"), ("default", "web")) is False
    assert describe_mesh(follower) == describe_mesh(primary)


def test_invalid_entry_delays_no_denial() -> None:
    log = create_secondary([intention(1, "job", "db"), intention(2, "job", "web"), *write_split_services("http")[:3]])
    primary = create_store([intention(3, "job", "api", action="deny")])
    # No write can lead to these entries, but a snapshot may have them.
    loop = {"Kind": "service-resolver", "Name": "db", "Redirect": {"Service": "db", "ServiceSubset": "none"}}
    rules = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "job", "Permissions": PERMISSIONS}]}
    primary.feature(MeshState)
    primary.config_entries.load({**entry, "CreateIndex": 1, "ModifyIndex": 1} for entry in (loop, rules))
    copy_mesh(primary, log)
    allows = log.store.feature(MeshState).intentions.allows
    assert [allows(("default", "job"), ("default", name)) for name in ("db", "web", "api")] == [False, None, False]
    assert log.store.config_entries.find("service-resolver", "db")
