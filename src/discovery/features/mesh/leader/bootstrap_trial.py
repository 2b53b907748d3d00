"""Trial of `config_entries.bootstrap` in an empty store, which shows what the first leader of a new cluster would reject."""

from collections.abc import Sequence

from discovery.base.errors import RequestFailed
from discovery.features.mesh import FEATURE
from discovery.features.mesh.entries.admission import list_rules
from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.mesh.state import State as MeshState
from discovery.model.feature import Schema
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.store import StateStore
from discovery.validation.problems import refuse_added


def find_rejected(requests: Sequence[ConfigEntryRequest]) -> list[tuple[ConfigEntryRequest, RequestFailed]]:
    """Return the rejected requests. Like the leader, repeat them while others succeed: an entry may depend on a later one."""
    store = StateStore(Schema((FEATURE,)))
    while True:
        rejected = [(request, error) for request in requests if (error := _create(store, request)) is not None]
        if len(rejected) == len(requests):
            return rejected
        requests = [request for request, _ in rejected]


def _create(store: StateStore, request: ConfigEntryRequest) -> RequestFailed | None:
    if store.config_entries.find(request.kind, request.name) is not None:
        return None
    try:
        for rule in list_rules(store.feature(MeshState), request):
            refuse_added(rule.after, rule.before)
    except RequestFailed as error:
        return error
    (result,) = store.apply([ConfigEntryChange(request, is_admitted=True)])
    return result if isinstance(result, RequestFailed) else None
