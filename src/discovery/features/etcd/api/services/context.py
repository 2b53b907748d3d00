"""What all services share: admission of calls, response headers, reads and writes. Handlers may raise `EtcdError`."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.access.tokens import Tokens
from discovery.features.etcd.api.messages import DecodeError, Message
from discovery.features.etcd.api.options import EtcdOptions
from discovery.features.etcd.state import costs, errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Backend, Tracker
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import BackgroundTasks, GroupCommit, OrderedSet, keep_running
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .encoding import message_field, number_field

_ELECTION_TIMEOUTS_WITHOUT_LEADER: Final = 3
"""Time after which etcd ends the streams that require a leader."""
_log = logging.getLogger(__name__)

_MAX_PENDING_WRITES: Final = 20_000
_MAX_PENDING_BYTES: Final = 256 << 20
_BYTES_PER_VISIT: Final = 4
_NO_QUOTA: Final = 2**63 - 1

_Write = tuple[bytes, Callable[[o.Result], None]]


class Writer:
    """Queue of writes, limited in number and size until they have a result. Those that arrive together share one proposal."""

    def __init__(self, backend: Backend, options: EtcdOptions, tasks: BackgroundTasks) -> None:
        self._backend = backend
        self._tasks = tasks
        self._quota = options.quota_backend_bytes or _NO_QUOTA
        self._max_bytes = options.max_request_bytes
        self._groups: GroupCommit[_Write] = GroupCommit(tasks, self._execute)
        self.pending = self._pending_bytes = 0
        self.failed = 0
        """Number of writes that the cluster has not answered."""

    def submit(
        self, operation: o.Operation, caller: o.Caller | None, done: Callable[[o.Result], None], tracker: Tracker | None = None
    ) -> None:
        """Start a write, and call `done` later. Raises `EtcdError` if the write is too large, or too many are waiting."""
        encoded = o.encode(o.Request(operation, self._backend.member_id, self._quota, caller))
        size = len(encoded)
        if size > self._max_bytes:
            raise EtcdError(errors.REQUEST_TOO_LARGE)
        if self.pending >= _MAX_PENDING_WRITES or self._pending_bytes >= _MAX_PENDING_BYTES:
            raise EtcdError(errors.TOO_MANY_REQUESTS)
        self.pending += 1
        self._pending_bytes += size
        if tracker is None:
            # A group becomes one log entry, so its limit must also cover the stored keys that it visits.
            visits = costs.estimate(self._backend.store, operation, caller).visits
            self._groups.add((encoded, done), size + visits * _BYTES_PER_VISIT)
        else:
            self._tasks.spawn(self._execute([(encoded, done)], tracker))

    async def _execute(self, writes: list[_Write], tracker: Tracker | None = None) -> None:
        await self._groups.close(writes)
        requests, callbacks = zip(*writes, strict=True)
        try:
            results = await self._backend.write(requests, tracker)
        except EtcdError as error:
            self.failed += len(requests)
            results = [error.failure] * len(requests)
        except Exception:
            _log.exception("etcd writes failed, their outcome is unknown")
            self.failed += len(requests)
            results = [errors.TIMEOUT] * len(requests)
        self.pending -= len(requests)
        self._pending_bytes -= sum(map(len, requests))
        for done, result in zip(callbacks, results, strict=True):
            done(result)


def parse[M: Message](kind: type[M], data: bytes) -> M:
    """Decode a request. Raises `GrpcError`."""
    try:
        request: M = kind.FromString(data)
    except DecodeError as error:
        raise GrpcError(Status.INTERNAL, f"grpc: error unmarshalling request: {error}") from None
    return request


class Context:
    """Shared parts of the services of one server. Create it on the event loop. `close` cancels all `tasks`."""

    def __init__(self, backend: Backend, options: EtcdOptions) -> None:
        self.backend = backend
        self.options = options
        self.tasks = BackgroundTasks()
        self.tokens = Tokens(options.auth_token_ttl)
        self.writer = Writer(backend, options, self.tasks)
        self._header_term = self._header_member_id = self._header_revision = -1
        self._header = self._encoded_ids = self._encoded_term = b""
        self._is_starting = True
        """Whether the server still waits for its first leader. A rejection then would end the watches of reconnecting clients."""
        self._streams: OrderedSet[Call] = OrderedSet()
        self.tasks.spawn(keep_running(self._monitor_leader))

    async def close(self) -> None:
        await self.tasks.cancel_all()

    # --- Admission ---

    def admit(self, call: Call) -> None:
        """Raise `EtcdError` if the call requires a leader and there is none. Every handler starts with this."""
        if call.metadata.requires_leader and not (self.backend.has_leader or self._is_starting):
            raise EtcdError(errors.NO_LEADER)

    @contextmanager
    def admit_stream(self, call: Call) -> Iterator[None]:
        """Admit a stream like `admit`. If it requires a leader, end it when there has been none for a while.

        On a server that is left behind, end every stream, because a watch would miss all further events.
        """
        self.admit(call)
        self._streams.add(call)
        try:
            yield
        finally:
            self._streams.discard(call)

    def check_read(self, call: Call, key: bytes, range_end: bytes) -> None:
        """Raise `EtcdError` unless the caller may read a range now. A call outlasts the expiry of a token that it has used."""
        store = self.backend.store
        if store.auth.is_enabled:
            call.caller = call.caller or self.tokens.identify(store.auth, call.metadata)
            store.authorizer.find_permissions(call.caller).readable.require(key, range_end)

    async def _monitor_leader(self) -> None:
        timeouts_without_leader = 0
        while True:
            await asyncio.sleep(self.options.election_timeout)
            if self.backend.has_leader:
                self._is_starting = False
                timeouts_without_leader = 0
                continue
            timeouts_without_leader += 1
            if timeouts_without_leader >= _ELECTION_TIMEOUTS_WITHOUT_LEADER:
                self._is_starting = False
                for call in list(self._streams):
                    if call.metadata.requires_leader or self.backend.is_left_behind:
                        call.fail(EtcdError(errors.NO_LEADER))

    # --- Responses ---

    def header(self, revision: int) -> bytes:
        """Return the encoded first field of a response. The other encoded fields follow it directly."""
        term = self.backend.term
        member_id = self.backend.member_id
        if term != self._header_term or member_id != self._header_member_id:
            cluster_id = self.backend.cluster_id
            self._encoded_ids = number_field(m.ResponseHeader.CLUSTER_ID_FIELD_NUMBER, cluster_id)
            self._encoded_ids += number_field(m.ResponseHeader.MEMBER_ID_FIELD_NUMBER, member_id)
            self._encoded_term = number_field(m.ResponseHeader.RAFT_TERM_FIELD_NUMBER, term)
            self._header_member_id = member_id
            self._header_term = term if cluster_id else -1
        elif revision == self._header_revision:
            return self._header
        self._header_revision = revision
        fields = self._encoded_ids + number_field(m.ResponseHeader.REVISION_FIELD_NUMBER, revision) + self._encoded_term
        # The header has the same field number in all responses.
        self._header = message_field(m.RangeResponse.HEADER_FIELD_NUMBER, fields)
        return self._header

    def encode(self, response: Message, revision: int | None = None) -> bytes:
        """Encode a response that has no header yet. The default revision is the current one."""
        fields: bytes = response.SerializeToString()
        return self.header(self.backend.store.revision if revision is None else revision) + fields

    # --- Writes ---

    async def write[R: o.Record](
        self, operation: o.Operation, caller: o.Caller | None, result_type: type[R], tracker: Tracker | None = None
    ) -> R:
        """Execute an operation through the log. Raises `EtcdError`. If this is cancelled, the write still continues."""
        future: asyncio.Future[o.Result] = asyncio.get_running_loop().create_future()
        self.writer.submit(operation, caller, future.set_result, tracker)
        result = await asyncio.shield(future)
        if isinstance(result, o.Failure):
            raise EtcdError(result)
        assert isinstance(result, result_type)
        return result
