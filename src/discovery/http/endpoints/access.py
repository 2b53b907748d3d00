"""Permissions that requests need. Each route names one of these rules.

Servers decide about everything that they execute. The agent itself decides about its own endpoints, and looks up which service
currently owns an ID: the name in a request proves nothing. A rule is called before the handler, and only if ACLs are enabled.
It raises `TokenUnknown` or `PermissionDenied`.
"""

from collections.abc import Callable, Iterable, Mapping, Sized
from typing import Final

from discovery.acl.permissions import ACL, AGENT, NODE, OPERATOR, SERVICE, Access
from discovery.acl.registrations import RegistrationRules
from discovery.base.errors import NotFound
from discovery.base.identifiers import fold
from discovery.http.request.context import RequestContext
from discovery.http.response.cache_policy import RESULTS_FILTERED
from discovery.http.routes import Rule
from discovery.model.agent import LocalServices, Permit, permit_all, unknown_id_error
from discovery.model.definitions import CheckSpec
from discovery.model.records import HealthCheck, NodeService


async def anyone(_context: RequestContext) -> None:
    """Allow the request, even if its token is unknown."""


async def server_decides(_context: RequestContext) -> None:
    """Leave the decision to the server that executes the request."""


async def handler_decides(context: RequestContext) -> None:
    """Require only a valid token.

    The handler itself checks the permissions for the objects in the request, or filters its result.
    """
    await context.identify()


def on_agent(resource: str, access: Access) -> Rule:
    """Return a rule that requires a permission for this agent's node."""

    async def check(context: RequestContext) -> None:
        (await context.identify()).require(resource, access, context.api.agent.node_name)

    return check


def on_resource(resource: str, access: Access) -> Rule:
    """Return a rule that requires `access` to an ACL resource that has no names, such as `operator`."""

    async def check(context: RequestContext) -> None:
        (await context.identify()).require(resource, access)

    return check


def on_service_id(access: Access) -> Rule:
    """Return a rule that requires `access` to the service whose ID is in the path. An unknown ID is left to the handler."""

    async def check(context: RequestContext) -> None:
        identity = await context.identify()
        service = context.api.services.services().get(context.subpath)
        if service is not None:
            identity.require_stored(SERVICE, access, service.service, context.subpath)

    return check


async def on_service_and_sidecars(context: RequestContext) -> None:
    """Require the permission to write the service with the ID in the path, and the sidecars that are removed with it."""
    await WRITE_SERVICE(context)
    identity = await context.identify()
    for sidecar in context.api.services.list_sidecars(context.subpath):
        identity.require_stored(SERVICE, Access.WRITE, sidecar.service)


async def on_removed_service(context: RequestContext) -> None:
    """Require the permission to remove the service with the ID in the path. Raises `NotFound` if there is none."""
    await on_service_and_sidecars(context)
    if _refuses_unknown(context) and context.subpath not in context.api.services.services():
        await refuse_removal(context, unknown_id_error("service", context.subpath), service_id=context.subpath)


async def on_removed_check(context: RequestContext) -> None:
    """Require the permission to write the check with the ID in the path. Raises `NotFound` if there is none."""
    await on_check_id(context)
    if _refuses_unknown(context) and context.subpath not in context.api.services.checks():
        await refuse_removal(context, unknown_id_error("check", context.subpath), check_id=context.subpath)


async def refuse_removal(context: RequestContext, error: NotFound, *, service_id: str = "", check_id: str = "") -> None:
    """Raise `error` for the deregistration of an unknown service or check, once its earlier changes are on the disk.

    A client that repeats a deregistration takes the status 404 for proof that its first attempt has succeeded.
    """
    await context.api.services.wait_until_stored(service_id=service_id, check_id=check_id)
    raise error


def _refuses_unknown(context: RequestContext) -> bool:
    """Return whether the access rule refuses to remove an unknown service or check. Otherwise the handler does."""
    return bool(context.subpath) and not context.api.access.report_only


async def on_service_name(context: RequestContext) -> None:
    """Require the permission to read the service with the name in the path."""
    (await context.identify()).require(SERVICE, Access.READ, context.subpath)


async def on_check_id(context: RequestContext) -> None:
    """Require the permission to write the check with the ID in the path. If there is none, the handler reports that."""
    identity = await context.identify()
    check = context.api.services.checks().get(context.subpath)
    if check is not None and check.service_name:
        identity.require_stored(SERVICE, Access.WRITE, check.service_name)
    elif check is not None:
        identity.require(NODE, Access.WRITE, context.api.agent.node_name)


class _LocalCatalog:
    """Services and checks of this agent, as `RegistrationRules` reads them."""

    def __init__(self, local: LocalServices) -> None:
        self._local = local

    def spell_node(self, name: str) -> str:
        return name

    def spell_service(self, name: str) -> str:
        folded = fold(name)
        return next((each.service for each in self._local.services().values() if fold(each.service) == folded), name)

    def find_service_name(self, _node: str, service_id: str, /) -> str | None:
        service = self._local.services().get(service_id)
        return service.service if service is not None else None

    def find_check(self, _node: str, check_id: str, /) -> HealthCheck | None:
        return self._local.checks().get(check_id)

    def list_defaults(self, _service: str, /) -> list[Mapping[str, object]]:
        """Return no default config entries: the agent merges those in only after accepting a registration."""
        return []


async def create_permit(context: RequestContext) -> Permit:
    """Return a function that checks whether the request's token may register given services and checks with this agent.

    The function applies the same ACL rules as the servers do for the catalog.
    """
    if not context.api.identities.enabled:
        return permit_all
    rules = RegistrationRules(await context.identify(), _LocalCatalog(context.api.services))
    node = context.api.agent.node_name

    def permit(services: Iterable[NodeService], checks: Iterable[CheckSpec]) -> None:
        for service in services:
            rules.require_service(node, service)
        for check in checks:
            rules.require_check(node, check.check_id, check.service_id)

    return permit


async def create_check_test(context: RequestContext, access: Access) -> Callable[[HealthCheck], bool]:
    """Return a function that says whether the request's token has `access` to a check of this agent."""
    if not context.api.identities.enabled:
        return lambda check: True
    authorizer = (await context.identify()).authorizer
    node = context.api.agent.node_name
    return lambda check: authorizer.allows(
        *((SERVICE, access, check.service_name) if check.service_name else (NODE, access, node))
    )


async def readable_checks(context: RequestContext, checks: Mapping[str, HealthCheck]) -> Mapping[str, HealthCheck]:
    """Return the checks that the request's token may read."""
    if not context.api.identities.enabled:
        return checks
    may_read = await create_check_test(context, Access.READ)
    return {check_id: check for check_id, check in checks.items() if may_read(check)}


async def readable[T](context: RequestContext, resource: str, items: Iterable[T], name: Callable[[T], str]) -> list[T]:
    """Return the items whose name the request may read."""
    if not context.api.identities.enabled:
        return list(items)
    authorizer = (await context.identify()).authorizer
    return [item for item in items if authorizer.allows(resource, Access.READ, name(item))]


def filtered_header(context: RequestContext, present: Sized, readable: Sized) -> bytes:
    """Return the header `X-Consul-Results-Filtered-By-ACLs` if `readable` has fewer entries than `present`, else empty bytes.

    Requests without a token never get the header.
    """
    return RESULTS_FILTERED if len(readable) < len(present) and context.token else b""


ACL_READ: Final = on_resource(ACL, Access.READ)
AGENT_READ: Final = on_agent(AGENT, Access.READ)
AGENT_WRITE: Final = on_agent(AGENT, Access.WRITE)
NODE_WRITE: Final = on_agent(NODE, Access.WRITE)
OPERATOR_READ: Final = on_resource(OPERATOR, Access.READ)
OPERATOR_WRITE: Final = on_resource(OPERATOR, Access.WRITE)
READ_SERVICE: Final = on_service_id(Access.READ)
WRITE_SERVICE: Final = on_service_id(Access.WRITE)
