"""Shortcuts for the RPC methods of ACLs and sessions."""

from typing import Any

from discovery.acl.settings import AccessOptions
from discovery.model import acl as a
from discovery.model.records import Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from tests.framework.server_rig import Node

ENABLED = AccessOptions(enabled=True, allow_by_default=False)
SECRET = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
MANAGED = AccessOptions(enabled=True, allow_by_default=False, initial_management=SECRET)


async def bootstrap(node: Node) -> a.AclToken:
    return await node.call(methods.ACL_BOOTSTRAP_TOKENS, a.BootstrapTokensRequest())


async def create_token(node: Node, **fields: Any) -> a.AclToken:
    return await node.call(methods.ACL_TOKEN_SET, a.TokenSetRequest(acl_token=a.AclToken(**fields), token=SECRET))


async def create_session(node: Node, **fields: Any) -> str:
    """Create a session without health checks on a new node, and return its id."""
    await node.register("worker")
    session = Session(node="worker", node_checks=[], **fields)
    return await node.call(methods.SESSION_APPLY, r.SessionRequest(op="create", session=session))


async def destroy_session(node: Node, session: str) -> None:
    await node.call(methods.SESSION_APPLY, r.SessionRequest(op="destroy", session=Session(id=session)))


async def renew(node: Node, session: str, **options: Any) -> list[Session]:
    reply = await node.call(methods.SESSION_RENEW, r.SessionSpecificRequest(session_id=session, **options))
    return reply.sessions


def exists(node: Node, session: str) -> bool:
    return node.server.store.sessions.get(session).value is not None


def count_timers(node: Node) -> int:
    return node.server.leader_tasks.sessions.active
