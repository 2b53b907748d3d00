"""Authors of catalog writes. An agent syncs with a token that need not be that of the user who caused the change."""

from contextlib import suppress

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError
from discovery.model.authors import COMMAND_PREFIX, Author
from discovery.model.overrides import get_override_text
from discovery.model.records import is_maintenance, is_registered_by_agent
from discovery.model.rpc import requests as r
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.tasks import authors


async def correct_author(server: ServerContext, request: r.RegisterRequest | r.DeregisterRequest) -> Author | None:
    """Set the author of the current write to the user who caused it. If the write is a sync, return its sender."""
    if not request.received_by:
        return authors.set_author(None)
    if not request.switched_by:
        return None
    if request.switched_by.startswith(COMMAND_PREFIX):
        return authors.set_author(server.hooks.command_authors.get(request.switched_by))
    sender = authors.get_author()
    authors.set_token("", "")
    with suppress(DiscoveryError):
        identity = await server.identities.resolve(request.switched_by)
        authors.set_token(identity.known_accessor, identity.description)
    return sender


async def credit_sender(server: ServerContext, sender: Author, request: r.RegisterRequest) -> None:
    """Make the sender of a sync its author if it changes a registration, which an agent syncs with the token that made it."""
    if await server.reader.read(_changes_registration, request):
        authors.set_author(replace(sender, agent=request.node if is_registered_by_agent(request.node_meta) else ""))


def _changes_registration(store: StateStore, request: r.RegisterRequest) -> bool:
    """Return whether a request changes a node or an instance, or adds a check.

    Results of checks, maintenance and overrides do not count.
    """
    stored = store.catalog.find_service(request.node, request.service.id) if request.service else None
    if stored and request.service and get_override_text(stored) != get_override_text(request.service):
        return False
    checks = ((check, store.catalog.find_check(request.node, check.check_id)) for check in request.checks or ())
    adds_check = any(
        not is_maintenance(new.check_id) and (old is None or old.service_id != new.service_id) for new, old in checks
    )
    return adds_check or not store.is_registered(replace(request, checks=None))
