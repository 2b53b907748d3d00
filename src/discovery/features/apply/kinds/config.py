"""Config entries, in the format of `config write`. Their name is `KIND/NAME`."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any, Final

from discovery.api_client.client import StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.base.redaction import HIDDEN
from discovery.features.apply.cluster import Cluster
from discovery.features.apply.plan import Change, Document, Stage, Stored, rank_access
from discovery.features.mesh.entries.admission import list_rules
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.entries.stored import to_document
from discovery.features.mesh.entry_body import decode_entry
from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.mesh.state import State as MeshState
from discovery.model.agentless import KUBERNETES_SOURCE
from discovery.model.mesh.config_entries import PROTOCOL_KINDS, SERVICE_INTENTIONS, WILDCARD
from discovery.model.records import EXTERNAL_SOURCE
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.config_entries import hide_private_key
from discovery.state.store import StateStore
from discovery.validation.problems import refuse_added
from discovery.validation.unsupported_fields import find_gaps, list_protections

from .base import (
    INVALID,
    Conflict,
    Kind,
    convert,
    create_store,
    normalize,
    parse_file,
    require_addressable,
    select,
    warn,
    without,
)

_COMPUTED: Final = ("Precedence", "LegacyID", "LegacyMeta", "LegacyCreateTime", "LegacyUpdateTime")
_SOURCE_DEFAULTS: Final = (("Type", "consul"), ("Namespace", "default"), ("Partition", "default"))
_LEVELS: Final = {"deny": -1, "allow": 1}


class ConfigEntries(Kind):
    name = "config"
    noun = "config entry"

    def get_name(self, document: Document) -> str:
        return f"{document['Kind']}/{document.get('Name', '')}"

    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        return [_normalize_entry(decode_entry(json.dumps(parse_file(file, data)).encode()))]

    def unmask(self, document: Document, other: Document, /) -> Document:
        return document | select(other, "PrivateKey") if document.get("PrivateKey") == HIDDEN else document

    def preserve(self, wanted: Document, stored: Document, /) -> Document:
        return stored if _unwrap_lists(wanted) == _unwrap_lists(stored) else wanted

    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        entry = change.new or {}
        if not entry.get("Name"):
            raise InvalidRequest("Name is required")
        require_addressable(entry["Name"])
        if not (is_preview and entry.get("PrivateKey") == HIDDEN):
            normalize_config_entry(entry["Kind"], entry["Name"], entry)
        for warning in find_gaps(entry["Kind"], entry) if is_preview else ():
            warn(change.file, warning)

    def rank(self, change: Change, /) -> tuple[int, ...]:
        entry = change.new or {}
        if entry["Kind"] != SERVICE_INTENTIONS:
            # Intentions may need these, and a postponed denial would follow the grants.
            return (Stage.DEPENDENCY if entry["Kind"] in (*PROTOCOL_KINDS, "jwt-provider", "sameness-group") else Stage.DATA,)
        before = _index_sources(change.before)
        after = _index_sources(entry)
        levels = [{key: _LEVELS.get(each.get("Action", ""), 0) for key, each in side.items()} for side in (before, after)]
        # Permissions for single requests are between `deny` and `allow`. Other new permissions can both restrict and grant.
        is_mixed = entry.get("JWT") != change.before.get("JWT") or any(
            before.get(key) != after.get(key) and not (levels[0].get(key) or levels[1].get(key)) for key in before | after
        )
        # An exact destination overrides the wildcard. So it gains its sources before the wildcard changes, and loses them after.
        position = 2 * bool(before.keys() - after.keys())
        return (Stage.MIXED if is_mixed else rank_access(*levels), 1 if entry["Name"] == WILDCARD else position)

    def find_problems(
        self, changes: list[Change], scope: Mapping[str, Sequence[str]], cluster: Cluster | None, /
    ) -> Iterator[tuple[Change, str]]:
        """Try the changes in a copy of the cluster's entries. Postpone each rejected one until another makes it valid."""
        # Offline, an entry may depend on others that the directory does not own.
        if not any(change.kind == self.name for change in changes) or not (cluster or "*" in scope[self.name]):
            return
        store = create_store()
        for kind in KINDS if cluster else ():
            assert cluster is not None
            # An entry can only depend on those that its author may read.
            with _ignore_unknown_kind():
                response = cluster.client.get(f"/v1/config/{kind}", accept=(200, 403))
                for row in (response.status == 200 and response.json()) or ():
                    store.apply([_build_command(_normalize_entry(row), "upsert")])
        attempt = partial(_try_change, store, may_be_consul=not cluster or cluster.is_consul)
        ordered: list[Change] = []
        waiting: list[tuple[Change, str]] = []
        for change in changes:
            if change.kind != self.name:
                ordered.append(change)
            elif problem := attempt(change):
                waiting.append((change, problem))
            else:
                ordered.append(change)
                while ready := next((each for each in waiting if not attempt(each[0])), None):
                    waiting.remove(ready)
                    ordered.append(ready[0])
        changes[:] = ordered
        yield from ((change, attempt(change)) for change, _ in waiting)

    def read(self, cluster: Cluster, patterns: Sequence[str], /) -> Iterator[Stored]:
        # Exact names need no permission to list their kind.
        rows = [cluster.read(f"/v1/config/{each}") for each in patterns if "*" not in each]
        for kind in KINDS:
            starts = (each.partition("*")[0] for each in patterns if "*" in each)
            if any(f"{kind}/".startswith(start) or start.startswith(f"{kind}/") for start in map(fold, starts)):
                with _ignore_unknown_kind():
                    rows += cluster.read(f"/v1/config/{kind}") or ()
        for row in filter(None, rows):
            has_controller = (row.get("Meta") or {}).get(EXTERNAL_SOURCE) == KUBERNETES_SOURCE
            yield Stored(_normalize_entry(row), row["ModifyIndex"], protection="Kubernetes manages it" if has_controller else "")

    def write(self, cluster: Cluster, old: Stored | None, new: Document | None, /) -> None:
        params = {"cas": old.modify_index if old else 0}
        if new is not None:
            # Consul rejects a name in the one entry of this kind.
            response = cluster.client.put("/v1/config", without(new, "Name") if new["Kind"] == "mesh" else new, params)
        else:
            assert old is not None
            response = cluster.client.delete(f"/v1/config/{self.get_name(old.document)}", params=params)
        if response.json() is False:
            raise Conflict

    def export(self, document: Document) -> Iterable[tuple[str, Document | bytes]]:
        return [(self.get_name(document), dict(hide_private_key(document)))]


@contextmanager
def _ignore_unknown_kind() -> Iterator[None]:
    """Suppress the error of an older Consul, which has no entries of a kind that it does not know."""
    try:
        yield
    except StatusError as error:
        if error.kind is not ErrorKind.UNKNOWN_ENTRY_KIND:
            raise


def _normalize_entry(entry: Mapping[str, Any]) -> Document:
    kind = entry["Kind"]
    document: Document = normalize(convert(entry, KINDS[kind]))
    if kind == SERVICE_INTENTIONS:
        sources = (without(source, *_COMPUTED) for source in document.get("Sources", ()))
        sources = (dict(item for item in source.items() if item not in _SOURCE_DEFAULTS) for source in sources)
        document["Sources"] = sorted(sources, key=_identify_source)
    with suppress(*INVALID):
        # An invalid entry may be stored. `validate` reports the error if it is to be written.
        document = normalize(convert(normalize_config_entry(kind, document.get("Name", ""), document)[1], KINDS[kind]))
    return without(document, "Status")


def _unwrap_lists(value: Any) -> Any:
    """Replace each list that has one item by that item, as Consul does in fields without a schema, such as `Config`."""
    if isinstance(value, list):
        return _unwrap_lists(value[0]) if len(value) == 1 else list(map(_unwrap_lists, value))
    return {name: _unwrap_lists(item) for name, item in value.items()} if isinstance(value, dict) else value


def _identify_source(source: Document) -> tuple[str, ...]:
    return tuple(fold(source.get(field, "")) for field in ("Name", "Peer", "SamenessGroup"))


def _index_sources(entry: Document) -> dict[tuple[str, ...], Document]:
    return {_identify_source(source): source for source in entry.get("Sources", ())}


def _build_command(entry: Document, operation: str) -> ConfigEntryChange:
    stored = to_document(convert(entry, KINDS[entry["Kind"]]))
    request = ConfigEntryRequest(op=operation, kind=entry["Kind"], name=entry.get("Name", ""), entry=stored)
    return ConfigEntryChange(request, is_admitted=True)


def _try_change(store: StateStore, change: Change, *, may_be_consul: bool) -> str:
    """Apply a change to `store` as the leader would, or return the reason to reject it."""
    command = _build_command(change.new or change.before, "upsert" if change.new else "delete")
    # Consul has the protections that our servers reject as unsupported.
    accepted = list(list_protections(find_gaps(command.request.kind, command.request.entry or {}))) if may_be_consul else []
    try:
        for rule in list_rules(store.feature(MeshState), command.request):
            refuse_added(rule.after, chain(rule.before, accepted))
    except INVALID as error:
        return str(error)
    (result,) = store.apply([command])
    return str(result) if isinstance(result, Exception) else ""
