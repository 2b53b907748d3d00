"""`ACL` methods about the whole system: bootstrap, state of the replication, and checks of permissions."""

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from discovery.acl.authorizer import RESOURCES
from discovery.acl.explain import explain
from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.acl.identity import TokenUnknown
from discovery.acl.permissions import KEY, Access, Permission
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.commands import AclBootstrap
from discovery.model.errors import InvalidRequest
from discovery.server.access.resolver import is_expired
from discovery.server.access.sources import list_sources
from discovery.server.access.tokens import create_token
from discovery.state.acl import ANONYMOUS_SECRET
from discovery.telemetry import fields

from .acl_base import AclDisabled, AclService
from .dispatch import Dispatcher

_DESCRIPTION: Final = "Bootstrap Token (Global Management)"


class SystemEndpoints:
    """`status` returns the state of the replication from the primary datacenter. `reset_file` allows another bootstrap."""

    def __init__(
        self, service: AclService, status: Callable[[], a.ReplicationStatus], reset_file: Path | None, log: logging.Logger
    ) -> None:
        self._reset_file = reset_file
        self._service = service
        self._status = status
        self._log = log

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.ACL_BOOTSTRAP_TOKENS, self._bootstrap)
        dispatcher.add_endpoint(methods.ACL_REPLICATION_STATUS, self._read_status)
        dispatcher.add_endpoint(methods.ACL_AUTHORIZE, self._authorize, allow_stale=True)

    async def _read_status(self, _: a.ReplicationStatusRequest) -> a.ReplicationStatus:
        self._service.require_enabled()
        return self._status()

    # --- Bootstrap ----------------------------------------------------------------------------------------------------

    async def _bootstrap(self, request: a.BootstrapTokensRequest) -> a.AclToken:
        """Create the first management token. A file in the data directory of the leader allows another one."""
        service = self._service
        service.require_enabled()
        if not service.is_primary:
            raise AclDisabled
        await service.wait_until_ready()
        file = self._reset_file
        reset_index = self._read_reset_index(file) if file is not None and service.acl.bootstrap_index else 0
        token = a.AclToken(
            secret_id=request.bootstrap_secret, description=_DESCRIPTION, policies=[a.AclLink(GLOBAL_MANAGEMENT.id)]
        )
        row = create_token(service.acl, token, time.time_ns())
        (stored,) = await service.write(AclBootstrap(row, reset_index))
        if reset_index and file is not None:
            file.unlink(missing_ok=True)
        self._log.warning("management token created by ACL bootstrap", extra=fields(accessor=stored.accessor))
        return service.acl.show_token(stored)

    def _read_reset_index(self, file: Path) -> int:
        """Return the number in the reset file, or 0 if there is no such file or it contains something else."""
        try:
            return int(file.read_text(encoding="utf-8").strip())
        except FileNotFoundError:
            return 0
        except (OSError, ValueError) as error:
            self._log.error(
                "ACL bootstrap reset ignored: the file must contain the reset index that bootstrap reports",
                extra=fields(file=file, error=error),
            )
            return 0

    # --- Questions ----------------------------------------------------------------------------------------------------

    async def _authorize(self, request: a.AuthorizeRequest) -> list[a.AuthorizationResult]:
        """Check the permissions of the caller's token. For other tokens, the caller needs `acl:read`.

        Report mode does not change the results, and does not record them.
        """
        service, queries = self._service, request.requests or ()
        service.require_enabled()
        if len(queries) > a.MAX_AUTHORIZATIONS:
            raise InvalidRequest(f"Refusing to process more than {a.MAX_AUTHORIZATIONS} authorizations at once")
        permissions = [parse_permission(query) for query in queries]
        if request.accessor_id:
            await service.authorize(request, Access.READ)
            token = service.acl.tokens.rows.get(request.accessor_id)
            if token is None or is_expired(token, time.time()):
                raise TokenUnknown
            identity = service.resolver.identify(token)
        else:
            identity = await service.resolver.resolve(request.token)
            token = service.acl.find_token(request.token or ANONYMOUS_SECRET)
        sources = list(list_sources(service.acl, token, service.datacenter)) if request.explain and token is not None else []
        authorizer = identity.authorizer.actual
        return [
            a.AuthorizationResult(
                query.resource,
                query.segment,
                query.access,
                authorizer.allows(permission.resource, permission.access, permission.name),
                explain(sources, permission, allow_by_default=authorizer.allows_by_default) if request.explain else None,
            )
            for query, permission in zip(queries, permissions, strict=True)
        ]


def parse_permission(query: a.AuthorizationQuery) -> Permission:
    """Return the permission that `query` names. Raises `InvalidRequest` with Consul's text."""
    resource, access = query.resource, query.access
    if resource not in RESOURCES:
        raise InvalidRequest(f'Invalid ACL resource requested: "{resource}"')
    if access not in ("read", "write") and (resource, access) != (KEY, "list"):
        raise InvalidRequest(f"Invalid access level for {resource} resource: {access}")
    return Permission(resource, Access[access.upper()], query.segment)
