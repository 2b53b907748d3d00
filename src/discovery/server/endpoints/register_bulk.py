"""`Catalog.RegisterMany`: many registrations in one command. All of them are applied, or none."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from discovery.model import methods
from discovery.model.commands import RegisterMany, encode_registration
from discovery.model.errors import RequestFailed
from discovery.model.identifiers import fold
from discovery.model.requests import RegisterManyRequest, RegisterManyResponse, RegisterRequest, TxnError
from discovery.server.access import catalog_writes
from discovery.server.access.call import Rule
from discovery.server.context import ServerContext
from discovery.server.timestamps import current_time
from discovery.state.catalog import CHECKS, NODES, SERVICES
from discovery.tasks import Pauses, in_batches

from .catalog import validate_register

CATALOG_TOPICS: Final = (NODES, SERVICES, CHECKS)
_MAX_COMPARISONS: Final = 3


def install(server: ServerContext) -> None:
    server.add_endpoint(
        methods.CATALOG_REGISTER_MANY,
        partial(_register_many, server),
        rule=Rule(find_refusals=catalog_writes.find_refused_registrations),
    )


async def _register_many(server: ServerContext, request: RegisterManyRequest) -> RegisterManyResponse:
    """Validate all registrations, then write those that change the catalog in one command."""
    registrations: list[RegisterRequest] = []
    errors: list[TxnError] = []
    pauses = Pauses()
    for number, registration in enumerate(request.registrations):
        await pauses.pause_if_due()
        try:
            registrations.append(validate_register(registration).request)
        except RequestFailed as error:
            errors.append(TxnError(op_index=number, what=error.text))
    if errors:
        return RegisterManyResponse(errors=errors)
    await server.dispatcher.wait_until_readable()
    positions = await _find_changes(server, registrations)
    if not positions:
        return RegisterManyResponse()
    encoded = [encode_registration(registrations[each]) async for batch in in_batches(positions) for each in batch]
    result = await server.propose(RegisterMany(encoded, current_time()))
    # The command contains only some of the registrations. Errors must refer to the positions in the request.
    errors = [msgspec.structs.replace(error, op_index=positions[error.op_index]) for error in result.errors or ()]
    return RegisterManyResponse(changed=result.changed, errors=errors or None)


async def _find_changes(server: ServerContext, registrations: Sequence[RegisterRequest]) -> Sequence[int]:
    """Return the positions of the registrations that must be written.

    If the catalog changes during the comparison, repeat it. If it changes again and again, write all registrations.
    """
    for _ in range(_MAX_COMPARISONS):
        watch = server.store.watches.watch(CATALOG_TOPICS)
        positions = await _compare(server, registrations)
        if not watch.fired:
            return positions
    return range(len(registrations))


async def _compare(server: ServerContext, registrations: Sequence[RegisterRequest]) -> list[int]:
    """Return the positions of the registrations that must be written if the catalog does not change.

    These are the registrations that differ from the catalog, and those that follow a written registration of the same node. A
    registration with a node id may rename a node and thus affect any other node. Everything after it must be written.
    """
    pauses = Pauses()
    positions: list[int] = []
    changed_nodes: set[str] = set()
    write_all = False
    for position, registration in enumerate(registrations):
        await pauses.pause_if_due()
        await server.replica.finish_entry()
        node = fold(registration.node)
        if write_all or node in changed_nodes or not server.store.is_registered(registration):
            positions.append(position)
            changed_nodes.add(node)
            write_all = write_all or bool(registration.id)
    return positions
