"""`/v1/notes/`: reads and writes the note of a node."""

from typing import Final

from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.rpc.requests import NodeSpecificRequest

from .schema import NOTE_GET, NOTE_SET, Note, NoteRequest


@documented("Reads the note of a node.", subpath="{node}", params=READ, reply=Note)
async def read(context: RequestContext) -> Reply:
    node = context.require_subpath("Missing node name")
    reply, cache_policy = await context.read(NOTE_GET, NodeSpecificRequest(node=node, **context.query_options()))
    if reply.note is None:
        return context.not_found_reply(reply, cache_policy)
    return await context.query_reply(reply.note, reply, cache_policy=cache_policy)


@documented("Sets the note of a node.", subpath="{node}", params=COMMON, body=bytes, reply=bool)
async def write(context: RequestContext) -> Reply:
    node, text = context.require_subpath("Missing node name"), (await context.read_body()).decode(errors="replace")
    await context.call(NOTE_SET, NoteRequest(node=node, text=text, **context.request_fields()))
    return context.boolean_reply(True)


ROUTES: Final = (
    Route("/v1/notes/", {"GET": read, "PUT": write}, server_decides, originals=("/v1/catalog/node/", "/v1/catalog/register")),
)
