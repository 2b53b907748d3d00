"""Prepared queries, in the format of the HTTP API."""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.apply.cluster import Cluster
from discovery.features.apply.plan import Change, Document, Stored
from discovery.model.check_secrets import MASK
from discovery.model.records import PreparedQuery
from discovery.server.endpoints.prepared_queries import validate_query
from discovery.validation.sizes import require_sizes

from .base import KindWithIds, convert, create_store, decode_body, normalize, parse_file, require_addressable, select, without


class Queries(KindWithIds):
    name = "queries"
    noun = "prepared query"
    path = "/v1/query"

    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        return [without(normalize(decode_body(parse_file(file, data), PreparedQuery)), "ID")]

    def unmask(self, document: Document, other: Document, /) -> Document:
        return document | select(other, "Token") if document.get("Token") == MASK else document

    def preserve(self, wanted: Document, stored: Document, /) -> Document:
        """Keep the token, and the traffic that `query split` has moved. Only a split without weight can come or go."""
        wanted = select(stored, "Token") | wanted
        live = stored.get("Service", {}).get("Splits")
        if not live:
            return wanted
        service = wanted.get("Service", {})
        added = {_identify_split(split): split for split in service.get("Splits", live)}
        splits = [split for split in live if added.pop(_identify_split(split), None) is not None or split.get("Weight")]
        splits += [split for split in added.values() if not split.get("Weight")]
        # `query split` has moved these tags into the splits. In both places, they would leave the other splits empty.
        moved = {tag for split in splits for tag in _identify_split(split)}
        tags = [tag for tag in service.get("Tags", ()) if fold(tag) not in moved or tag in stored["Service"].get("Tags", ())]
        return wanted | {"Service": without(service, "Tags") | {"Splits": splits} | ({"Tags": tags} if tags else {})}

    def explain_use(self, stored: Document, /) -> str:
        # `query split` creates queries that have no file.
        return 'it splits traffic; only "query delete" deletes it' if stored.get("Service", {}).get("Splits") else ""

    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        query = convert(change.new or {}, PreparedQuery)
        if not (query.name or query.template.type):
            raise InvalidRequest("Name is required")
        require_addressable(query.name)
        if query.session:
            raise InvalidRequest("a query with a Session is deleted with that session. Remove the field.")
        if query.token == MASK and not is_preview:
            raise InvalidRequest("the Token of the query is hidden. Use a token with acl:write, or set the secret in the file.")
        require_sizes(query)
        validate_query(replace(query, token=""))
        create_store().queries.validate(query)

    def read(self, cluster: Cluster, _patterns: Sequence[str], /) -> Iterator[Stored]:
        return (self.load(cluster, row) for row in cluster.read(self.path) or () if row["Name"] or row["Template"]["Type"])

    def load(self, _cluster: Cluster, row: Document, /) -> Stored:
        query = convert(row, PreparedQuery)
        protection = "it belongs to a session" if query.session else ""
        return Stored(without(normalize(query), "ID"), query.modify_index, query.id, protection)

    def write(self, cluster: Cluster, old: Stored | None, new: Document | None, /) -> None:
        if old is None:
            cluster.client.post(self.path, new)
        elif new is None:
            cluster.client.delete(f"{self.path}/{old.id}")
        else:
            cluster.client.put(f"{self.path}/{old.id}", new)

    def export(self, document: Document) -> Iterable[tuple[str, Document | bytes]]:
        return [(self.get_name(document), document | dict.fromkeys(select(document, "Token"), MASK))]


def _identify_split(split: Document) -> frozenset[str]:
    return frozenset(map(fold, split.get("Tags", ())))
