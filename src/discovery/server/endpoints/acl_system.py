"""`ACL` methods about the whole system: bootstrap, state of the replication, and checks of permissions."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from discovery.acl.authorizer import RESOURCES
from discovery.acl.explain import explain
from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.acl.identity import ANONYMOUS_SECRET, TokenUnknown
from discovery.acl.permissions import KEY, Access, Permission
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.model import acl as a
from discovery.model.commands import AclBootstrap
from discovery.model.rpc import methods
from discovery.server.access.resolver import is_expired
from discovery.server.access.tokens import create_token
from discovery.state.acl import AccessControl
from discovery.syntax.user_files import decode_text
from discovery.tasks import DATA_THREADS, Pauses, runtime
from discovery.telemetry import fields

from .acl_base import AclDisabled, AclService

_DESCRIPTION: Final = "Bootstrap Token (Global Management)"
_DISK_SECONDS: Final = 5.0


def install(service: AclService) -> None:
    service.add(methods.ACL_REPLICATION_STATUS, _read_status)
    service.add(methods.ACL_BOOTSTRAP_TOKENS, _bootstrap)
    service.add(methods.ACL_AUTHORIZE, _authorize, allow_stale=True)


async def _read_status(service: AclService, _request: a.ReplicationStatusRequest) -> a.ReplicationStatus:
    return a.ReplicationStatus() if service.replicator is None else service.replicator.status()


async def _bootstrap(service: AclService, request: a.BootstrapTokensRequest) -> a.AclToken:
    """Create the first management token. A reset file in the leader's data directory allows the bootstrap to be repeated."""
    if not service.is_primary:
        raise AclDisabled
    await service.server.access_task.wait_until_ready()
    await service.server.access_task.close_bootstrap_if_set_up()
    file = service.server.options.bootstrap_reset_file
    is_bootstrapped = await service.read(lambda acl: bool(acl.bootstrap_index))
    reset_index = await _read_reset_index(service, file) if file is not None and is_bootstrapped else 0
    # A rejected request must not enter the log, where it could follow the restore of a state without a bootstrap index.
    await service.read(AccessControl.check_bootstrap, reset_index)
    token = a.AclToken(secret_id=request.bootstrap_secret, description=_DESCRIPTION, policies=[a.AclLink(GLOBAL_MANAGEMENT.id)])
    row = await service.read(create_token, token, runtime.time_ns())
    (stored,) = await service.server.propose(AclBootstrap(row, reset_index))
    if reset_index and file is not None:
        # The caller must get the new token even if the disk hangs. The index in the file is no longer valid.
        with suppress(TimeoutError):
            await asyncio.wait_for(DATA_THREADS.run(file.unlink, missing_ok=True), _DISK_SECONDS)
    service.server.log.warning("management token created by ACL bootstrap", extra=fields(accessor=stored.accessor))
    return await service.show_written(AccessControl.show_token, stored)


async def _read_reset_index(service: AclService, file: Path) -> int:
    """Return the number in the reset file, or 0 if there is no such file or it contains something else."""
    try:
        async with asyncio.timeout(_DISK_SECONDS):
            return int(decode_text(file.name, await DATA_THREADS.run(file.read_bytes)))
    except TimeoutError:
        raise RequestFailed(f"the leader could not read {file.name} within {_DISK_SECONDS:g} s; check its disk") from None
    except FileNotFoundError:
        return 0
    except (OSError, ValueError) as error:
        service.server.log.error(
            "ACL bootstrap reset ignored: the file must contain the reset index that bootstrap reports",
            extra=fields(file=file, error=error),
        )
        return 0


async def _authorize(service: AclService, request: a.AuthorizeRequest) -> list[a.AuthorizationResult]:
    """Return whether a token has each of the requested permissions.

    The token is the caller's own, unless the request names another token, for which the caller needs `acl:read`. The results show
    what the rules say, even if this server is configured to report rejections without enforcing them. They are not recorded as
    access decisions.
    """
    queries = request.requests or ()
    if len(queries) > a.MAX_AUTHORIZATIONS:
        raise InvalidRequest(f"Refusing to process more than {a.MAX_AUTHORIZATIONS} authorizations at once")
    permissions = [parse_permission(query) for query in queries]
    if request.accessor_id:
        await service.authorize(request, Access.READ)
        token = await service.read(lambda acl: acl.tokens.rows.get(request.accessor_id))
        if token is None or is_expired(token, runtime.time()):
            raise TokenUnknown
        identity = await service.read(service.resolver.identify, token)
    else:
        identity = await service.resolver.resolve(request.token)
        token = await service.read(AccessControl.find_token, request.token or ANONYMOUS_SECRET)
    sources = await service.read(service.resolver.list_sources, token) if request.explain and token is not None else []
    authorizer = identity.authorizer.actual
    results = []
    pauses = Pauses()
    for query, permission in zip(queries, permissions, strict=True):
        await pauses.pause_if_due()
        is_allowed = authorizer.allows(permission.resource, permission.access, permission.name)
        explanation = explain(sources, permission, allow_by_default=authorizer.allows_by_default) if request.explain else None
        results.append(a.AuthorizationResult(query.resource, query.segment, query.access, is_allowed, explanation))
    return results


def parse_permission(query: a.AuthorizationQuery) -> Permission:
    """Return the permission that `query` names. Raises `InvalidRequest` with Consul's text."""
    resource = query.resource
    access = query.access
    if resource not in RESOURCES:
        raise InvalidRequest(f'Invalid ACL resource requested: "{resource}"')
    if access not in ("read", "write") and (resource, access) != (KEY, "list"):
        raise InvalidRequest(f"Invalid access level for {resource} resource: {access}")
    return Permission(resource, Access[access.upper()], query.segment)
