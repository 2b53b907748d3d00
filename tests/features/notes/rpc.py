"""RPC endpoints of notes, with their access rules."""

from discovery.acl.permissions import NODE, Access
from discovery.server.access.call import Rule, requires
from discovery.server.context import ServerContext

from .schema import NOTE_GET, NOTE_SET, NoteChange
from .state import State


def install(server: ServerContext) -> None:
    server.add_read(
        NOTE_GET,
        lambda reply: reply.note,
        lambda store, request: store.feature(State).get(request.node),
        rule=Rule(check=requires(NODE, Access.READ, lambda request: request.node)),
    )
    server.add_write(
        NOTE_SET,
        lambda request: NoteChange(request.node, request.text),
        rule=Rule(check=requires(NODE, Access.WRITE, lambda request: request.node)),
    )
