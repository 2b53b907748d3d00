"""Expiry of tokens, the queue for passwords, and calls at a server whose state is outdated."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock, patch

import pytest

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.access import passwords
from discovery.features.etcd.api.access.guard import Guard
from discovery.features.etcd.api.access.tokens import Tokens
from discovery.features.etcd.api.options import EtcdOptions
from discovery.features.etcd.api.services.context import Context
from discovery.features.etcd.api.services.watch import WatchService, WatchStream
from discovery.features.etcd.api.watching.dispatcher import Watcher
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.auth import AuthState
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.store import EtcdStore
from discovery.transport.grpc.calls import Call, Metadata, Router
from tests.features.etcd.state.helpers import finish

SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
OTHER_HOST = Mock(asyncio.Transport, get_extra_info={"peername": ("192.0.2.1", 1)}.get)


def enable(auth: AuthState) -> AuthState:
    for change in (o.UserAdd("root", b"hash"), o.UserGrantRole("root", "root"), o.AuthEnable(b"key")):
        auth.apply(change)
    return auth


def issue(tokens: Tokens, auth: AuthState) -> Metadata:
    return Metadata(token=tokens.issue(auth, auth.users["root"]))


def test_token_expires_only_when_it_is_unused() -> None:
    auth, clock = enable(AuthState()), Mock(return_value=1000)
    tokens = Tokens(10, clock)
    used = issue(tokens, auth)
    for _ in range(5):
        clock.return_value += 9
        tokens.identify(auth, issue(tokens, auth))
        assert tokens.identify(auth, used).user == "root"
    for _ in range(3):
        clock.return_value += 11
        with pytest.raises(EtcdError, match="invalid auth token"):
            tokens.identify(auth, used)
        tokens.identify(auth, issue(tokens, auth))


def test_token_stays_invalid_when_authentication_is_enabled_again() -> None:
    auth, tokens = enable(AuthState()), Tokens(3600)
    metadata = issue(tokens, auth)
    tokens.identify(auth, metadata)
    auth.apply(o.AuthDisable())
    auth.apply(o.AuthEnable(b"new key"))
    with pytest.raises(EtcdError, match="invalid auth token"):
        tokens.identify(auth, metadata)


def test_restore_ends_tokens_and_the_logins_of_open_streams() -> None:
    replaced, restored, tokens = EtcdStore(), EtcdStore(), Tokens(3600)
    metadata = issue(tokens, enable(replaced.auth))
    replaced.auth.apply(o.UserChangePassword("root", b"stolen"))
    stream_caller = tokens.identify(replaced.auth, issue(tokens, replaced.auth))
    enable(restored.auth)
    finish(restored.take_over(replaced, 100))
    with pytest.raises(EtcdError, match="invalid auth token"):
        restored.authorizer.require_root(stream_caller)
    with pytest.raises(EtcdError, match="invalid auth token"):
        tokens.identify(restored.auth, metadata)
    restored.authorizer.require_root(tokens.identify(restored.auth, issue(tokens, restored.auth)))


async def test_full_password_queue_refuses_logins_until_callers_leave() -> None:
    queue = passwords.Passwords(4)
    hashed = await queue.hash("a")
    waiting = [asyncio.create_task(queue.is_correct("b", hashed)) for _ in range(passwords.MAX_PENDING + 1)]
    with pytest.raises(EtcdError, match="too many requests"):
        await waiting.pop()
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)
    assert await queue.is_correct("a", hashed)
    assert not await queue.is_correct("a" * 100, hashed)


class GuardedServer:
    """Server after a restart, with an empty store and one method."""

    def __init__(self) -> None:
        self.backend = Mock(Backend, store=EtcdStore(), has_caught_up=False, has_leader=True)
        self.context = Context(self.backend, EtcdOptions(requires_identity=True))
        self.guard = Guard(self.context, Mock())
        self._router = Router()
        self._router.add_direct(SNAPSHOT, Mock())
        self.guard.protect(self._router)

    async def decide(self, metadata: Metadata) -> object:
        """Start a call that must wait for a decision, and return its caller."""
        call = Mock(Call, route=self._router.routes[SNAPSHOT], metadata=metadata, has_credential=False)
        call.route.start(b"", call)
        await call.start_after.call_args.args[0]()
        return call.caller


@pytest.fixture
async def server() -> AsyncIterator[GuardedServer]:
    created = GuardedServer()
    yield created
    await created.context.close()


async def test_restarted_server_decides_only_after_the_replay(server: GuardedServer) -> None:
    server.backend.barrier.side_effect = EtcdError(errors.TIMEOUT)
    with pytest.raises(EtcdError, match="timed out"):
        await server.decide(Metadata())
    server.backend.barrier.side_effect = lambda: enable(server.backend.store.auth)
    with pytest.raises(EtcdError, match="user name is empty"):
        await server.decide(Metadata())
    assert server.guard.find_refusal(OTHER_HOST)
    server.backend.has_caught_up = True
    assert server.guard.find_refusal(OTHER_HOST) is None


async def test_follower_catches_up_with_a_newer_token(server: GuardedServer) -> None:
    server.backend.has_caught_up = True
    assert server.guard.find_refusal(OTHER_HOST)
    server.backend.barrier.side_effect = lambda: enable(server.backend.store.auth)
    assert await server.decide(issue(Tokens(3600), enable(AuthState()))) == o.Caller("root", 3)


async def test_anonymous_call_is_refused_while_authentication_is_switched_off(server: GuardedServer) -> None:
    auth, server.backend.has_caught_up = enable(server.backend.store.auth), True
    assert server.guard.find_refusal(OTHER_HOST) is None
    auth.apply(o.AuthDisable())
    with pytest.raises(EtcdError, match="disabled during the call"):
        await server.decide(Metadata())


async def test_closing_stream_frees_all_watchers_while_one_is_refused(server: GuardedServer) -> None:
    server.backend.configure_mock(term=1, cluster_id=1, member_id=1)
    service = WatchService(server.context)
    stream = WatchStream(service, Mock(Call, caller=None, metadata=Metadata()))
    for _ in range(3):
        stream._create(m.WatchCreateRequest(key=b"a"), 1)
    enable(server.backend.store.auth)

    async def deliver_between_batches(watchers: list[Watcher]) -> AsyncIterator[list[Watcher]]:
        yield watchers[:1]
        stream.deliver(watchers[1], Mock(), 2)
        yield watchers[1:]

    with patch("discovery.features.etcd.api.services.watch.in_batches", deliver_between_batches):
        await stream.close()
    assert service.dispatcher.live == {}
    assert not any(stream.watchers for stream in service.streams)
