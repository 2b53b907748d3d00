"""`Catalog.RegisterMany`: many registrations in one command. All of them are applied, or none."""

from collections.abc import Sequence
from typing import Final

import msgspec

from discovery.model import methods
from discovery.model.commands import RegisterMany, encode_registration
from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.model.identifiers import fold
from discovery.model.requests import RegisterManyRequest, RegisterManyResponse, RegisterRequest, TxnError
from discovery.server.replication.replica import Replica
from discovery.server.timestamps import current_time
from discovery.state.catalog import CHECKS, NODES, SERVICES
from discovery.state.store import StateStore
from discovery.tasks import Pauses, in_batches

from .dispatch import Dispatcher
from .write_checks import WriteValidator

CATALOG_TOPICS: Final = (NODES, SERVICES, CHECKS)
_MAX_COMPARISONS: Final = 3


class BulkRegistrationEndpoint:
    def __init__(self, replica: Replica, store: StateStore, validator: WriteValidator) -> None:
        self._replica = replica
        self._store = store
        self._validator = validator

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.CATALOG_REGISTER_MANY, self._register_many)

    async def _register_many(self, request: RegisterManyRequest) -> RegisterManyResponse:
        """Validate all registrations, then write those that change the catalog in one command."""
        registrations: list[RegisterRequest] = []
        errors: list[TxnError] = []
        pauses = Pauses()
        for number, registration in enumerate(request.registrations):
            await pauses.pause_if_due()
            try:
                registrations.append(self._validator.validate_register(registration).request)
            except RequestFailed as error:
                errors.append(TxnError(op_index=number, what=error.text))
        if errors:
            return RegisterManyResponse(errors=errors)
        if not self._replica.has_valid_lease():
            await self._replica.read_barrier()
        positions = await self._find_changes(registrations)
        if not positions:
            return RegisterManyResponse()
        encoded = [encode_registration(registrations[each]) async for batch in in_batches(positions) for each in batch]
        result = await self._replica.propose(RegisterMany(encoded, current_time()))
        if isinstance(result, DiscoveryError):
            raise result
        assert isinstance(result, RegisterManyResponse)
        # The command contains only some of the registrations. Errors must refer to the positions in the request.
        errors = [msgspec.structs.replace(error, op_index=positions[error.op_index]) for error in result.errors or ()]
        return RegisterManyResponse(changed=result.changed, errors=errors or None)

    async def _find_changes(self, registrations: Sequence[RegisterRequest]) -> Sequence[int]:
        """Return the positions of the registrations that must be written.

        If the catalog changes during the comparison, repeat it. If it changes again and again, write all registrations.
        """
        for _ in range(_MAX_COMPARISONS):
            watch = self._store.watches.watch(CATALOG_TOPICS)
            positions = await self._compare(registrations)
            if not watch.fired:
                return positions
        return range(len(registrations))

    async def _compare(self, registrations: Sequence[RegisterRequest]) -> list[int]:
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
            await self._replica.finish_entry()
            node = fold(registration.node)
            if write_all or node in changed_nodes or not self._store.is_registered(registration):
                positions.append(position)
                changed_nodes.add(node)
                write_all = write_all or bool(registration.id)
        return positions
