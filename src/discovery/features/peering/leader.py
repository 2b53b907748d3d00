"""The leader's part of all peerings: it dials the acceptors, admits the streams of dialers, and records the contact.

All of this belongs to one task of the leader. So the streams end when the server loses its leadership, and when a restore begins.
"""

import asyncio
import logging
from dataclasses import dataclass, field
from typing import Final

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError
from discovery.model.mesh.peers import NEW_TOKEN_ADVICE
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.syntax.timestamp import Timestamp
from discovery.tasks import BackgroundTasks, keep_running, runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import fields
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import InvalidMessage

from . import schema as s
from . import wire
from .state import PEERINGS, State, is_same_secret
from .status import PeerStatus
from .stream import HEARTBEAT_SECONDS, Session
from .transport import DialError, dial

_log = logging.getLogger("discovery.peering")

MAX_PAUSE_SECONDS: Final = 4.0
"""A dialer pauses after it has tried all addresses. The pause doubles, until a stream has worked."""
FIRST_PAUSE_SECONDS: Final = 1.0
"""Time between an establishment and its first stream. Tests of Consul's Go client expect to read ESTABLISHING meanwhile."""
GRACE_SECONDS: Final = 10.0
"""Time without a stream after which an active peering is failing. A change of leader takes less."""
SILENCE_SECONDS: Final = 40.0
"""Time without a message after which a peering is failing, although it still has a stream."""
REFRESH_SECONDS: Final = 300.0
"""Maximum age of the stored time of the last contact while a peering is active. A new leader knows only that time."""
_OPEN_SECONDS: Final = 10.0
_MAX_NAME_LENGTH: Final = 128
_NOT_LEADER: Final = "cannot establish a peering stream on a follower node"
_DISABLED: Final = (
    "peering is disabled on the leader of this cluster. Set peering.enabled on all servers. "
    "The peer's instances, and its access to the mesh, stay until you delete the peering"
)
_ADVICE: Final = {
    Status.INVALID_ARGUMENT: f"It may have deleted the peering, or restored a backup. {NEW_TOKEN_ADVICE}, or delete it here",
    Status.PERMISSION_DENIED: f"One side may have restored an older backup. {NEW_TOKEN_ADVICE}",
    Status.ABORTED: f"{NEW_TOKEN_ADVICE}, or delete it here",
}


@dataclass
class _Peer:
    """Status and tasks of one peering on the leader."""

    recorder: asyncio.Task[None]
    status: PeerStatus = field(default_factory=PeerStatus)
    dialer: asyncio.Task[None] | None = None
    credentials: tuple[str, str] = field(default=("", ""), repr=False)
    """The acceptor's ID and the stream secret with which `dialer` was started."""


class Streams:
    """Streams of all peerings. `run` must be a task of the leader."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._reader = server.reader
        self._peers: dict[str, _Peer] = {}
        self._calls: dict[str, Call] = {}
        """Accepted stream of each peering, by its ID."""
        self._tasks: BackgroundTasks | None = None
        """It is None unless this server leads."""

    def find_status(self, peering_id: str) -> PeerStatus | None:
        """Return the status of a peering, if this server leads."""
        peer = self._peers.get(peering_id)
        return peer.status if peer else None

    def find_times(self, peering_id: str) -> s.StreamStatus | None:
        status = self.find_status(peering_id)
        if status is None:
            return None
        return s.StreamStatus(last_heartbeat=status.last_heartbeat, last_receive=status.last_receive, last_send=status.last_send)

    async def run(self) -> None:
        self._tasks = tasks = BackgroundTasks()
        self._peers = {}
        try:
            while True:
                await self._reader.read(self._update_peers, tasks)
                await self._server.reader.wait_for_change([PEERINGS])
        finally:
            if self._tasks is tasks:
                self._tasks = None
                self._peers = {}
            for call in list(self._calls.values()):
                call.fail(GrpcError(Status.FAILED_PRECONDITION, "node is not a leader anymore; cannot continue streaming"))
            await tasks.cancel_all()

    def _update_peers(self, store: StateStore, tasks: BackgroundTasks) -> None:
        state = store.feature(State)
        for peering_id in [each for each in self._peers if state.find_open(each) is None]:
            # Its dialer ends by itself, after it has told the peer.
            self._peers.pop(peering_id).recorder.cancel()
        for peering in state.peerings.rows.values():
            if peering.state == s.TERMINATED:
                continue
            if (peer := self._peers.get(peering.id)) is None:
                status = PeerStatus()
                peer = self._peers[peering.id] = _Peer(tasks.spawn(keep_running(self._record, peering.id, status)), status)
            credentials = (peering.peer_id, state.get_secrets(peering.id).active)
            if not self._server.agent_options.peering.enabled:
                peer.status.failure = _DISABLED
            elif all(credentials) and credentials != peer.credentials:
                if peer.dialer is not None:
                    peer.dialer.cancel()
                peer.credentials = credentials
                peer.status.failure = ""
                peer.dialer = tasks.spawn(keep_running(self._dial, peering.id, peer.status))

    # --- Dialer -------------------------------------------------------------------------------------------------------

    async def _dial(self, peering_id: str, status: PeerStatus) -> None:
        if (peering := await self._reader.read(_find_open, peering_id)) and peering.state == s.ESTABLISHING:
            await asyncio.sleep(FIRST_PAUSE_SECONDS)
        backoff = Backoff(first_seconds=0.25, max_seconds=MAX_PAUSE_SECONDS)
        first = 0
        while (peering := await self._reader.read(_find_open, peering_id)) and status is self.find_status(peering_id):
            addresses = peering.dial_addresses
            failures = []
            for position in range(first, first + len(addresses)):
                address = addresses[position % len(addresses)]
                has_worked, error = await self._dial_once(peering, status, address)
                if error is None:
                    return
                if has_worked:
                    status.failure = f"the stream to {address} was closed: {error}"
                    # That server has probably lost its leadership, or is down.
                    backoff.reset()
                    first = position + 1
                    break
                failures.append((address, error))
            else:
                status.failure = _describe_failures(failures)
            await asyncio.sleep(backoff.advance(jitter=self._server.rng))

    async def _dial_once(self, peering: s.Peering, status: PeerStatus, address: str) -> tuple[bool, GrpcError | None]:
        """Run one stream. Return whether the acceptor has admitted it, and its error, unless the peering has ended."""
        secret = (await self._reader.read(get_secrets, peering.id)).active
        try:
            call = await dial(address, peering.peer_server_name, peering.peer_ca_pems or ())
        except GrpcError as error:
            return False, error
        session = Session(self._server, peering, status, call, lambda: call.received_bytes)
        try:
            call.open_stream(s.STREAM_RESOURCES_PATH)
            call.send(wire.encode(wire.Open(peering.peer_id, secret, self._server.options.datacenter)))
            await session.run()
        except GrpcError as error:
            return session.has_contact, error
        except DiscoveryError as error:
            return session.has_contact, GrpcError(Status.UNAVAILABLE, f"this cluster cannot store the imports: {error.text}")
        finally:
            call.close()
        return True, None

    # --- Acceptor -----------------------------------------------------------------------------------------------------

    async def exchange_secret(self, request: bytes, _call: Call) -> bytes:
        """Serve `ExchangeSecret` on any server."""
        try:
            peer_id, secret = wire.decode_exchange_request(request)
        except InvalidMessage as error:
            raise GrpcError(Status.INVALID_ARGUMENT, f"the request is not valid: {error}") from None
        stream_secret = ""
        if 0 < len(peer_id) <= _MAX_NAME_LENGTH and 0 < len(secret) <= _MAX_NAME_LENGTH:
            exchange = s.ExchangeRequest(datacenter=self._server.options.datacenter, peer_id=peer_id, establishment_secret=secret)
            try:
                stream_secret = await self._server.dispatcher.call(s.PEERING_EXCHANGE_SECRET, exchange)
            except DiscoveryError:
                # The caller is not known yet, so it does not get the text, which may name our servers.
                raise GrpcError(Status.UNAVAILABLE, "this cluster cannot store the peering at the moment, try again") from None
        if not stream_secret:
            raise GrpcError(Status.PERMISSION_DENIED, "invalid peering establishment secret")
        return wire.encode_exchange_reply(stream_secret)

    async def accept(self, call: Call) -> None:
        """Serve `StreamResources`."""
        try:
            opening = await self._read_opening(call)
            peering, status = await self._admit(opening)
        except DiscoveryError:
            raise GrpcError(Status.FAILED_PRECONDITION, _NOT_LEADER) from None
        if replaced := self._calls.get(peering.id):
            replaced.fail(GrpcError(Status.UNAVAILABLE, "a newer stream of this peering has replaced this one"))
        self._calls[peering.id] = call
        datacenter, partition = (
            text if len(text) <= _MAX_NAME_LENGTH and text.isprintable() else ""
            for text in (opening.datacenter, opening.partition)
        )
        failure = "the dialer has closed the stream, and has not connected again"
        try:
            await Session(self._server, peering, status, call).run(s.Remote(partition=partition, datacenter=datacenter))
        except GrpcError as error:
            failure = f"the stream was closed: {error}"
            raise
        except DiscoveryError as error:
            failure = f"this cluster cannot store the imports: {error.text}"
            raise GrpcError(Status.UNAVAILABLE, "the acceptor cannot write to its log at the moment") from None
        finally:
            if self._calls.get(peering.id) is call:
                del self._calls[peering.id]
                status.failure = failure

    async def _read_opening(self, call: Call) -> wire.Open:
        if self._tasks is None:
            raise GrpcError(Status.FAILED_PRECONDITION, _NOT_LEADER)
        try:
            async with asyncio.timeout(_OPEN_SECONDS):
                message = wire.decode(await call.receive() or b"")
        except TimeoutError, InvalidMessage:
            message = None
        if not isinstance(message, wire.Open):
            raise GrpcError(Status.INVALID_ARGUMENT, "first message when initiating a peering must be: Open")
        return message

    async def _admit(self, opening: wire.Open) -> tuple[s.Peering, PeerStatus]:
        """Check the ID and the secret of a dialer. Raises `GrpcError` and `DiscoveryError`."""
        secrets = await self._reader.read(get_secrets, opening.peer_id)
        if is_same_secret(opening.secret, secrets.pending):
            await self._server.propose(s.SecretPromotion(opening.peer_id, opening.secret))
        return await self._reader.read(self._authenticate, opening)

    def _authenticate(self, store: StateStore, opening: wire.Open) -> tuple[s.Peering, PeerStatus]:
        if self._tasks is None:
            raise GrpcError(Status.FAILED_PRECONDITION, _NOT_LEADER)
        peering = store.feature(State).peerings.rows.get(opening.peer_id)
        if peering is None or peering.is_dialer:
            raise GrpcError(Status.INVALID_ARGUMENT, f"initial subscription for unknown PeerID: {opening.peer_id:.128}")
        if peering.state == s.TERMINATED:
            raise GrpcError(Status.ABORTED, f"peering is marked as deleted: {peering.id}")
        if (status := self.find_status(peering.id)) is None:
            raise GrpcError(Status.FAILED_PRECONDITION, _NOT_LEADER)
        if not is_same_secret(opening.secret, get_secrets(store, peering.id).active):
            status.failure = f"the dialer presents a wrong stream secret. {_ADVICE[Status.PERMISSION_DENIED]}"
            raise GrpcError(Status.PERMISSION_DENIED, "invalid peering stream secret")
        return peering, status

    # --- Contact ------------------------------------------------------------------------------------------------------

    async def _record(self, peering_id: str, status: PeerStatus) -> None:
        """Write to the log when a peering fails or its problem changes, so that all servers and the next leader know it."""
        while True:
            await sleep_until_tick(HEARTBEAT_SECONDS)
            peering = await self._reader.read(_find_open, peering_id)
            if peering is None or (change := _plan_contact(peering, status)) is None:
                continue
            try:
                await self._server.propose(change)
            except DiscoveryError as error:
                _log.debug("failed to record the contact with a peer, will retry", extra=fields(peer=peering.name, error=error))
                continue
            if change.error and change.error != peering.error:
                event = "peering does not exchange all data" if change.is_connected else "peering is failing"
                _log.warning(event, extra=fields(peer=peering.name, reason=change.error))
                # A peer must not fill the logs by changing its errors.
                await asyncio.sleep(GRACE_SECONDS)


def _find_open(store: StateStore, peering_id: str) -> s.Peering | None:
    return store.feature(State).find_open(peering_id)


def get_secrets(store: StateStore, peering_id: str) -> s.Secrets:
    return store.feature(State).get_secrets(peering_id)


def _plan_contact(peering: s.Peering, status: PeerStatus) -> s.ContactChange | None:
    """Return the command that makes the stored state of a peering agree with its status, or None if it does."""
    now = runtime.monotonic()
    last_contact = status.last_receive or Timestamp()
    is_connected = status.is_connected and now - status.heard_at < SILENCE_SECONDS
    if is_connected:
        error = status.describe_problems()
    elif status.is_connected:
        error = "the stream is open, but the peer sends nothing"
    elif peering.state == s.PENDING or (peering.state == s.ACTIVE and now - status.changed_at < GRACE_SECONDS):
        return None
    elif peering.state == s.ACTIVE:
        error = status.failure or "there has been no stream since this cluster has a new leader or was restored"
    elif not (error := status.failure):
        return None
    lag_seconds = (last_contact - (peering.last_contact or 0)) / 1e9
    if (peering.state, peering.error) == (s.ACTIVE if is_connected else s.FAILING, error) and lag_seconds < REFRESH_SECONDS:
        return None
    return s.ContactChange(peering.id, is_connected, int(last_contact), error)


def _describe_failures(failures: list[tuple[str, GrpcError]]) -> str:
    """Return why none of the addresses has admitted a stream. The text does not depend on the order of the attempts."""
    failures = sorted(failures, key=lambda each: (each[1].status is Status.FAILED_PRECONDITION, each[0]))
    for _, error in failures:
        if advice := _ADVICE.get(error.status):
            return f"the acceptor rejects the stream: {error}. {advice}"
    if not failures:
        return f"the peering has no addresses. {NEW_TOKEN_ADVICE}"
    reasons = (
        f"{address}: it is not the leader" if error.status is Status.FAILED_PRECONDITION else f"{address}: {error}"
        for address, error in failures[:3]
    )
    text = f"the leader of the acceptor cannot be reached ({'; '.join(reasons)})"
    needs_new_token = any(isinstance(error, DialError) and error.needs_new_token for _, error in failures)
    return f"{text}. {NEW_TOKEN_ADVICE}" if needs_new_token else text
