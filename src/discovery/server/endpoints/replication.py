"""RPC methods about the replication from the primary datacenter.

They return the marks that identify this cluster (`leader/primary.py`), report the state of the replication, and let an operator
accept a primary datacenter that has been replaced.
"""

from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Final

from discovery.acl.permissions import ACL, OPERATOR
from discovery.base.errors import DiscoveryError, InvalidRequest, RequestFailed
from discovery.model.commands import OriginChange
from discovery.model.rpc import methods
from discovery.model.rpc.datacenter_replication import Origin, ReplicationReport
from discovery.model.rpc.requests import Empty, Request
from discovery.server.access.call import OPEN, OPERATOR_READ, SELF_CHECKED, WRITE
from discovery.server.context import ServerContext, answer
from discovery.server.leader.primary import NotPrimary, list_token_marks
from discovery.state.store import StateStore

_PARTIAL: Final = "partial-"
"""Prefix of the mark that identifies a datacenter which was promoted to primary before it had copied all data.

Other datacenters must not mistake it for the former primary datacenter, or they would delete their copies of the data that it
does not have. So it presents only this mark. It hides the mark of its anonymous token, which may be a copy from the former
primary.
"""


def install(server: ServerContext) -> None:
    report = ReplicationReport if server.primary is None else server.primary.report
    server.add_endpoint(methods.OPERATOR_REPLICATION, answer(report), rule=OPERATOR_READ)
    server.add_endpoint(methods.OPERATOR_ACCEPT_PRIMARY, partial(_accept_primary, server), rule=SELF_CHECKED, is_write=True)
    # An empty cluster does not know the replication token.
    server.add_endpoint(methods.INTERNAL_ORIGIN, partial(_read_origin, server), rule=OPEN)


async def _read_origin(server: ServerContext, _request: Request) -> Origin:
    """Return the marks (identifying values) by which secondary datacenters recognize this cluster.

    The first call stores the marks in the state, so that later backups contain them.
    """
    if server.primary is not None:
        raise NotPrimary(server.primary.name)
    stored, token_marks = await server.reader.read(_read_marks)
    if stored.is_partial:
        await server.propose(OriginChange(Origin(marks=[_PARTIAL + _mark_cluster(server)])))
    elif not stored.marks:
        await server.propose(OriginChange(Origin(marks=token_marks or [_mark_cluster(server)])))
    stored, token_marks = await server.reader.read(_read_marks)
    return Origin(marks=[mark for mark in stored.marks if mark.startswith(_PARTIAL)] or sorted({*stored.marks, *token_marks}))


def _read_marks(store: StateStore) -> tuple[Origin, list[str]]:
    return store.origin.get(), list_token_marks(store)


def _mark_cluster(server: ServerContext) -> str:
    """Return a hash of the cluster id, by which secondary datacenters can recognize this cluster. The id itself is a secret.

    A restore does not change the cluster id. So the cluster gets the same hash again after it has restored a backup from before
    the hash was stored.
    """
    if not (cluster_id := server.replica.configuration.cluster_id):
        raise RequestFailed(f"the servers of {server.options.datacenter} have not created their cluster id yet")
    return "raft-" + sha256(f"origin {cluster_id}".encode()).hexdigest()[:32]


async def _accept_primary(server: ServerContext, request: Request) -> Empty:
    await _authorize_consent(server, request.token)
    if server.primary is None:
        raise InvalidRequest(f"{server.options.datacenter} is the primary datacenter: send this request to a secondary one")
    await server.primary.accept()
    return Empty()


async def _authorize_consent(server: ServerContext, secret: str) -> None:
    try:
        identity = await server.identities.resolve(secret)
        identity.require(OPERATOR, WRITE)
        identity.require(ACL, WRITE)
    except DiscoveryError:
        # Without token replication, or with `down_policy = "deny"`, no token of the former cluster may work any more.
        with suppress(DiscoveryError):
            if secret and server.primary is not None and await server.primary.is_management_token(secret):
                return
        raise
