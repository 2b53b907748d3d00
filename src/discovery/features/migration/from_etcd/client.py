"""The running etcd cluster, as its gRPC API shows it."""

import ssl
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from discovery.api_client.client import RequestError
from discovery.cli.errors import CommandError
from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.methods import METHODS
from discovery.features.etcd.state.operations import NO_END
from discovery.features.etcd.urls import Url
from discovery.wire.grpc import GrpcError, Status

from .connection import Connection

_PATHS: Final = {method.request: method.path for method in METHODS.values()}
_TIMEOUT_SECONDS: Final = 4.0
"""Shorter than etcd's own 7 s, for which a call waits that a change of the leader has dropped."""
_SNAPSHOT_TIMEOUT_SECONDS: Final = 60.0


class Access(NamedTuple):
    """How to reach etcd. Without a `user`, it takes the user from the certificate."""

    endpoints: tuple[Url, ...]
    tls: ssl.SSLContext
    user: str = ""
    password: str = ""


class EtcdClient:
    """Client for one thread. Methods raise `RequestError`; if the endpoint has not responded, later calls use the next."""

    def __init__(self, access: Access, timeout_seconds: float = _TIMEOUT_SECONDS) -> None:
        self._timeout_seconds = timeout_seconds
        self.access = access
        self._endpoints = deque(access.endpoints)
        self._connection: Connection | None = None
        self._token = ""

    def close(self) -> None:
        if self._connection:
            self._connection.socket.close()
        self._connection = None

    def call[M: m.Message](self, request: m.Message, response: type[M]) -> M:
        (result,) = self.stream([request], response)
        return result

    def stream[M: m.Message](self, requests: Sequence[m.Message], response: type[M], seconds: float = 0) -> Iterator[M]:
        """Yield the responses to requests of one method. `seconds` replaces the longest time without data."""
        if not requests:
            return
        url = self._endpoints[0]
        has_responded = False
        is_complete = False
        try:
            connection = self._connection = self._connection or Connection(url, self.access.tls, self._timeout_seconds)
            connection.socket.settimeout(seconds or self._timeout_seconds)
            self._token = self._token or self._log_in(connection)
            encoded = (request.SerializeToString() for request in requests)
            for message in connection.call(_PATHS[type(requests[0])], encoded, self._token):
                has_responded = True
                yield response.FromString(message)
            is_complete = True
        except (OSError, GrpcError, m.DecodeError) as error:
            if not has_responded:
                self._endpoints.rotate(-1)
            raise RequestError(f"{url}: {error}") from None
        finally:
            # This also ends a call that the caller has left, or that Ctrl-C has interrupted.
            if not is_complete:
                self._token = ""
                self.close()

    def _log_in(self, connection: Connection) -> str:
        if not self.access.user:
            return ""
        request = m.AuthenticateRequest(name=self.access.user, password=self.access.password)
        try:
            (response,) = connection.call(_PATHS[m.AuthenticateRequest], [request.SerializeToString()], "")
        except GrpcError as error:
            if error.status is Status.FAILED_PRECONDITION and "not enabled" in str(error):
                return ""
            raise
        return m.AuthenticateResponse.FromString(response).token

    def read_revision(self) -> int:
        """Return the newest revision of the cluster. The member of this connection has applied it afterwards."""
        return self.call(m.RangeRequest(key=NO_END, count_only=True), m.RangeResponse).header.revision

    def read_applied_index(self) -> int:
        """Return an index of etcd's log. Later calls that need a quorum see the effect of all entries up to it."""
        return self.call(m.StatusRequest(), m.StatusResponse).raftAppliedIndex

    def read_auth_state(self) -> tuple[bool, int]:
        """Return whether authentication is on, and the auth revision. One of them changes with every user and role."""
        status = self.call(m.AuthStatusRequest(), m.AuthStatusResponse)
        return status.enabled, status.authRevision

    def list_members(self) -> m.MemberListResponse:
        return self.call(m.MemberListRequest(linearizable=True), m.MemberListResponse)

    def list_leases(self) -> list[int]:
        return [lease.ID for lease in self.call(m.LeaseLeasesRequest(), m.LeaseLeasesResponse).leases]

    def read_leases(self, lease_ids: Iterable[int]) -> Iterator[m.LeaseTimeToLiveResponse]:
        """Yield the times of those leases that still exist."""
        responses = self.stream([m.LeaseTimeToLiveRequest(ID=each) for each in lease_ids], m.LeaseTimeToLiveResponse)
        return (lease for lease in responses if lease.grantedTTL)

    def list_alarms(self) -> list[m.AlarmMember]:
        return list(self.call(m.AlarmRequest(action=m.AlarmRequest.GET), m.AlarmResponse).alarms)

    def refuse_writes(self, member_id: int, *, is_active: bool) -> None:
        """Raise or clear the alarm CORRUPT. With it, all members reject changes of keys and leases, even after a restart."""
        action = m.AlarmRequest.ACTIVATE if is_active else m.AlarmRequest.DEACTIVATE
        self.call(m.AlarmRequest(action=action, memberID=member_id, alarm=m.AlarmMember.CORRUPT), m.AlarmResponse)

    def download_snapshot(self) -> Iterator[bytes]:
        return (each.blob for each in self.stream([m.SnapshotRequest()], m.SnapshotResponse, _SNAPSHOT_TIMEOUT_SECONDS))

    def watch(self, revision: int) -> Iterator[m.WatchResponse]:
        """Yield the changes of all keys from `revision` on. Raises `CommandError` if they are compacted."""
        request = m.WatchRequest(create_request=m.WatchCreateRequest(key=NO_END, range_end=NO_END, start_revision=revision))
        for response in self.stream([request], m.WatchResponse):
            if response.compact_revision:
                raise CommandError(f"etcd has compacted revision {revision} before it was copied: run the command again")
            if response.canceled:
                raise RequestError(f"etcd has cancelled the watch: {response.cancel_reason}")
            yield response
