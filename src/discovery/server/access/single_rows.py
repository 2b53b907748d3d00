"""Access rules for requests with `only_one`. The one row must be chosen after the filter, or a hidden row could displace it."""

from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from discovery.base.structs import name_field
from discovery.model.rpc.requests import DCSpecificRequest, QueryMeta
from discovery.state.catalog_state import CatalogState

from .call import Call

type _Filter[ReplyT] = Callable[[Call[DCSpecificRequest], ReplyT], Awaitable[ReplyT]]


def read_all_unless_visible(resource: str) -> Callable[[CatalogState, Call[DCSpecificRequest]], DCSpecificRequest]:
    """Return a function for `Rule.prepare`, which reads all rows for a token that may not see every `resource`."""

    def prepare(_store: CatalogState, call: Call[DCSpecificRequest]) -> DCSpecificRequest:
        request = call.request
        return replace(request, only_one=False) if request.only_one and not call.sees_all((resource,)) else request

    return prepare


def choose_after[ReplyT: QueryMeta](
    filter_reply: _Filter[ReplyT], get_list: Callable[[ReplyT], Sequence[object]]
) -> _Filter[ReplyT]:
    """Return a function for `Rule.filter`, which applies `filter_reply` and then `only_one`."""
    field = name_field(get_list)

    async def choose(call: Call[DCSpecificRequest], reply: ReplyT) -> ReplyT:
        reply = await filter_reply(call, reply)
        return replace(reply, **{field: get_list(reply)[:1]}) if call.request.only_one else reply

    return choose
