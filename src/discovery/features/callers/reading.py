"""The RPC method `Callers.Read`. Any server executes it, even without a leader."""

from discovery.server.access.call import SELF_CHECKED
from discovery.server.context import ServerContext

from .schema import CALLERS_READ, ReadReply, ReadRequest


def install(server: ServerContext) -> None:
    async def read(request: ReadRequest) -> ReadReply:
        await server.identities.resolve(request.token)
        return ReadReply()

    server.add_endpoint(CALLERS_READ, read, rule=SELF_CHECKED, any_server=True)
