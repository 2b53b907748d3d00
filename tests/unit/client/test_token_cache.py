"""Permissions on client agents: one question for each token, changes, outages and expired tokens."""

import asyncio
from contextlib import nullcontext

import pytest

from discovery.acl.identity import Identity, PermissionDenied, TokenUnknown
from discovery.acl.permissions import SERVICE, Access
from discovery.acl.settings import AccessOptions
from discovery.base.errors import NoLeader, NoServers
from discovery.client.token_cache import ClientIdentityResolver
from discovery.model.acl import Permissions, PermissionsRequest, PolicyText


class Servers:
    """Servers with the rules of each token. `change` ends all blocking queries.

    `lagging` is the state of the server that answers stale reads, if it is behind.
    """

    def __init__(self) -> None:
        self.rules: dict[str, str] = {"web": 'service "web" { policy = "write" }'}
        self.expires_at = 0.0
        self.is_reachable = True
        self.has_leader = True
        self.lagging: Servers | None = None
        self.last_contact = 0
        self.index = 5
        self.requests: list[PermissionsRequest] = []
        self._changed = asyncio.Event()

    async def read(self, request: PermissionsRequest) -> Permissions:
        self.requests.append(request)
        if not self.is_reachable:
            raise NoServers
        if request.allow_stale and self.lagging:
            return await self.lagging.read(request)
        if not (request.allow_stale or self.has_leader):
            raise NoLeader
        if request.token not in self.rules:
            return Permissions(index=self.index)
        policies = [PolicyText("p", self.rules[request.token])]
        return Permissions(
            index=self.index,
            last_contact=self.last_contact,
            found=True,
            accessor_id="a",
            expiration_time=int(self.expires_at * 1e9),
            policies=policies,
        )

    async def wait(self, request: PermissionsRequest) -> Permissions:
        if request.min_query_index == self.index and self.is_reachable:
            await self._changed.wait()
        return await self.read(request)

    def change(self) -> None:
        self.index += 1
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def create(servers: Servers, clock: Clock, **options: object) -> ClientIdentityResolver:
    access = AccessOptions(enabled=True, allow_by_default=False, **options)
    return ClientIdentityResolver(access, datacenter="dc1", read=servers.read, wait=servers.wait, clock=clock, wall_clock=clock)


def may_write(identity: Identity) -> bool:
    return identity.authorizer.allows(SERVICE, Access.WRITE, "web")


async def run_tasks() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_server_is_asked_once_and_reports_changes() -> None:
    servers = Servers()
    resolver = create(servers, Clock())
    assert all(map(may_write, await asyncio.gather(*(resolver.resolve("web") for _ in range(3)))))
    await run_tasks()
    assert len(servers.requests) == 1
    servers.rules["web"] = ""
    servers.change()
    await run_tasks()
    assert not may_write(resolver.find("web"))
    del servers.rules["web"]
    servers.change()
    await run_tasks()
    with pytest.raises(TokenUnknown):
        await resolver.resolve("web")
    await resolver.close()


async def test_unknown_token_in_use_costs_no_requests_and_works_once_it_is_created() -> None:
    servers = Servers()
    resolver = create(servers, Clock())
    for _ in range(50):
        with pytest.raises(TokenUnknown):
            await resolver.resolve("new")
    assert len(servers.requests) == 2
    servers.rules["new"] = ""
    servers.change()
    await run_tasks()
    assert await resolver.resolve("new")
    await resolver.close()


async def test_many_unknown_tokens_keep_few_queries_open() -> None:
    servers = Servers()
    resolver = create(servers, Clock())
    before = len(asyncio.all_tasks())
    for number in range(1000):
        with pytest.raises(TokenUnknown):
            await resolver.resolve(str(number // 2))
    assert len(asyncio.all_tasks()) - before == 64
    await resolver.close()


async def test_unknown_token_is_checked_with_the_leader_and_not_remembered() -> None:
    servers = Servers()
    resolver = create(servers, Clock())
    with pytest.raises(TokenUnknown):
        await resolver.resolve("new")
    assert [request.allow_stale for request in servers.requests] == [False]
    servers.rules["new"] = ""
    assert (await resolver.resolve("new")).accessor_id == "a"
    await resolver.close()


@pytest.mark.parametrize("is_known", [False, True])
async def test_lagging_server_does_not_confirm_a_deleted_token(is_known: bool) -> None:
    servers = Servers()
    servers.lagging = Servers()
    resolver = create(servers, Clock())
    if is_known:
        await resolver.resolve("web")
        await run_tasks()
    del servers.rules["web"]
    servers.change()
    await run_tasks()
    with pytest.raises(TokenUnknown):
        await resolver.resolve("web")
    await resolver.close()


@pytest.mark.parametrize(
    ("policy", "age", "is_accepted"), [("extend-cache", 3600, True), ("deny", 29, True), ("deny", 31, False)]
)
async def test_down_policy_decides_about_replies_without_a_leader(policy: str, age: int, is_accepted: bool) -> None:
    servers = Servers()
    servers.has_leader, servers.last_contact = False, age * 10**9
    resolver = create(servers, Clock(), down_policy=policy)
    with nullcontext() if is_accepted else pytest.raises(PermissionDenied):
        assert may_write(await resolver.resolve("web"))
    await resolver.close()


@pytest.mark.parametrize("stored_index", [5, 7])
@pytest.mark.parametrize("stored_rules", [{}, {"web": ""}])
async def test_later_permissions_apply_without_a_leader(stored_index: int, stored_rules: dict[str, str]) -> None:
    servers, clock = Servers(), Clock()
    resolver = create(servers, clock)
    await resolver.resolve("web")
    # The token is not used for so long that its changes are no longer followed.
    clock.now += 3600
    servers.change()
    await run_tasks()
    servers.has_leader, servers.index, servers.rules = False, stored_index, stored_rules
    with pytest.raises(PermissionDenied) if stored_index > 6 and not stored_rules else nullcontext():
        assert may_write(await resolver.resolve("web")) == (stored_index < 6)
    await resolver.close()


async def test_expired_token_is_unknown() -> None:
    servers, clock = Servers(), Clock()
    servers.expires_at = clock.now + 60
    resolver = create(servers, clock)
    assert may_write(await resolver.resolve("web"))
    clock.now += 60
    with pytest.raises(TokenUnknown):
        await resolver.resolve("web")
    await resolver.close()


@pytest.mark.parametrize(
    ("policy", "age", "known", "unknown"),
    [
        ("extend-cache", 3600, True, False),
        ("async-cache", 3600, True, False),
        ("deny", 29, True, False),
        ("deny", 31, False, False),
        ("allow", 31, True, True),
    ],
)
async def test_down_policy_decides_during_an_outage(policy: str, age: float, known: bool, unknown: bool) -> None:
    servers, clock = Servers(), Clock()
    resolver = create(servers, clock, down_policy=policy)
    await resolver.resolve("web")
    servers.is_reachable = False
    servers.change()
    await run_tasks()
    clock.now += age

    async def is_accepted(token: str) -> bool:
        try:
            return may_write(await resolver.resolve(token))
        except PermissionDenied:
            return False

    assert (await is_accepted("web"), await is_accepted("random")) == (known, unknown)
    await resolver.close()


async def test_report_mode_allows_and_records() -> None:
    servers = Servers()
    servers.rules["web"] = ""
    resolver = create(servers, Clock(), report_only=True)
    assert may_write(await resolver.resolve("web"))
    assert may_write(await resolver.resolve("any"))
    assert [refusal.accessor_id for refusal in resolver.own_decisions.refusals()] == ["unknown", "a"]
    await resolver.close()
