"""`Internal.EventFire`: broadcasts a user event by gossip."""

from collections.abc import Callable

from discovery.model import methods
from discovery.model.errors import InvalidRequest, RequestFailed
from discovery.model.requests import EventFireRequest, QueryMeta
from discovery.model.service_rules import format_errors
from discovery.server.replication.replica import Replica

from .dispatch import Dispatcher


class EventEndpoint:
    """`fire` broadcasts an event, given its name and payload."""

    def __init__(self, replica: Replica, fire: Callable[[str, bytes], None]) -> None:
        self._replica = replica
        self._broadcast = fire

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.INTERNAL_EVENT_FIRE, self._fire, any_server=True)

    async def _fire(self, request: EventFireRequest) -> QueryMeta:
        try:
            self._broadcast(request.name, request.payload or b"")
        except RequestFailed as error:
            problem = f'error broadcasting event to segment "": {error.text}'
            raise InvalidRequest(format_errors([problem])) from None
        return QueryMeta(known_leader=self._replica.known_leader)
