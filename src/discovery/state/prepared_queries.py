"""Prepared queries: stored service lookups with a name. A template serves all names with a common prefix."""

from collections.abc import Mapping
from functools import partial
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.authors import name_query
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import PreparedQuery, Session
from discovery.model.rpc.requests import PreparedQueryRequest
from discovery.model.selection.prepared_queries import matches_several_labels
from discovery.model.selection.splits import format_splits
from discovery.state.lookup import error_context

from .containers.suffix_index import SuffixIndex
from .containers.tables import Changes, Index, NamedObject, Steps, Table, Topics
from .lookup import PrefixLengths, is_uuid, require_uuid
from .query_templates import is_template, render, validate_template

QUERIES: Final = ("prepared-queries",)


def query_topic(query_id: str) -> Topic:
    return ("prepared-query", query_id)


def _name_of(_id: str, query: PreparedQuery) -> list[str]:
    return [fold(query.name)] if query.name else []


def _template_prefix_of(_id: str, query: PreparedQuery) -> list[str]:
    return [fold(query.name)] if is_template(query) else []


def _count_prefix(lengths: PrefixLengths, _id: str, old: PreparedQuery | None, new: PreparedQuery | None) -> None:
    for query, count in ((old, lengths.remove), (new, lengths.add)):
        if query is not None and is_template(query):
            count(fold(query.name))


def _list_objects(query_id: str, query: PreparedQuery) -> list[tuple[NamedObject, object]]:
    """Name a query for the change feed. A new name is a deletion and a creation, because a token may read only one name."""
    kind, name = name_query(query_id, query.name, is_template=is_template(query))
    return [(NamedObject(kind, (query_id, name), name, format_splits(query.service.splits or ())), query)]


class PreparedQueries:
    """Prepared queries by id. A query may be bound to one of `sessions`, and is deleted with it."""

    def __init__(self, changes: Changes, topics: Topics, sessions: Mapping[str, Session]) -> None:
        self._by_name = Index(_name_of)
        self._templates_by_prefix = Index(_template_prefix_of)
        self._by_session: Index[str, str, PreparedQuery] = Index(lambda _id, query: [query.session] if query.session else [])
        self._by_suffix: SuffixIndex[PreparedQuery] = SuffixIndex(lambda query: query.name)
        self._dotted_templates: Index[bool, str, PreparedQuery] = Index(
            lambda _id, query: [True] if matches_several_labels(query) else []
        )
        self.table: Table[str, PreparedQuery] = Table(
            changes, self._by_name, self._templates_by_prefix, self._by_session, self._by_suffix, self._dotted_templates
        )
        self._prefix_lengths = PrefixLengths()
        self.table.observers.append(partial(_count_prefix, self._prefix_lengths))
        self.table.list_objects = _list_objects
        self._changes = changes
        self._topics = topics
        self._sessions = sessions

    # --- Writes -------------------------------------------------------------------------------------------------------

    def apply(self, request: PreparedQueryRequest) -> str:
        """Create, update or delete a query. Raises `InvalidRequest`."""
        query = request.query
        if query is None or not query.id:
            raise InvalidRequest("missing query ID")
        if request.op == "delete":
            self._remove(query.id)
        elif request.op in ("create", "update"):
            self.validate(query)
            self._put(query)
        else:
            raise InvalidRequest(f"Unknown prepared query operation: {request.op}")
        return query.id

    def validate(self, query: PreparedQuery) -> None:
        """Reject a query that cannot be stored in the current state. Raises `InvalidRequest`."""
        with error_context("raft apply failed: "):
            self._validate_name(query)
            if query.session:
                require_uuid(query.session, "session")
                if query.session not in self._sessions:
                    raise InvalidRequest(f'invalid session "{query.session}"')
            if is_template(query):
                with error_context("failed compiling template: "):
                    validate_template(query)

    def _put(self, query: PreparedQuery) -> None:
        existing = self.table.rows.get(query.id)
        index = self._changes.index
        created = existing.create_index if existing is not None else index
        self.table.put(query.id, replace(query, create_index=created, modify_index=index))
        self._topics.touch(QUERIES, query_topic(query.id))

    def _validate_name(self, query: PreparedQuery) -> None:
        """Reject a name that is the name or id of a different query, because clients look up queries by name or id."""
        if query.name:
            if any(other != query.id for other in self._by_name[fold(query.name)]):
                raise InvalidRequest(f"name '{query.name}' aliases an existing query name")
        elif is_template(query) and any(other != query.id for other in self._templates_by_prefix[""]):
            raise InvalidRequest("a query template with an empty name already exists")
        if is_uuid(query.name) and fold(query.name) in self.table.rows:
            raise InvalidRequest(f"name '{query.name}' aliases an existing query ID")

    def _remove(self, query_id: str) -> None:
        if query_id in self.table.rows:
            self.table.remove(query_id)
            self._topics.touch(QUERIES)
            self._topics.delete(query_topic(query_id))

    def delete_bound_to(self, session: Session) -> Steps[None]:
        """Delete the queries that are bound to a destroyed session."""
        for query_id in sorted(self._by_session[session.id]):
            self._remove(query_id)
            yield

    # --- Reads --------------------------------------------------------------------------------------------------------

    def get(self, query_id: str) -> QueryResult[PreparedQuery | None]:
        query_id = fold(query_id)
        return self._topics.read(self.table.rows.get(query_id), query_topic(query_id))

    def list_all(self) -> QueryResult[list[PreparedQuery]]:
        found = [self.table.rows[query_id] for query_id in sorted(self.table.rows)]
        return self._topics.read(found, QUERIES)

    def list_ending_with(self, suffixes: tuple[str, ...], *, only_one: bool) -> QueryResult[list[PreparedQuery]]:
        """Return the queries for which `may_end_with` is true, or only one of them."""
        ids = chain(self._dotted_templates[True], *map(self._by_suffix.find, suffixes))
        return self._topics.read([self.table.rows[each] for each in sorted(set(islice(ids, 1 if only_one else None)))], QUERIES)

    def resolve(self, id_or_name: str, segment: str = "") -> QueryResult[PreparedQuery | None]:
        """Find a query by id or by name, or else the template with the longest prefix of the name.

        A template is rendered: its variables, such as `${name.full}`, are replaced by their values.
        """
        found = self.find(id_or_name)
        return self._topics.read(render(found, id_or_name, segment) if found and is_template(found) else found, QUERIES)

    def find(self, id_or_name: str) -> PreparedQuery | None:
        """Find a query like `resolve`, but do not render it. Raises the same errors."""
        by_id = self.table.rows.get(fold(id_or_name))
        if by_id is not None:
            if is_template(by_id):
                raise InvalidRequest("prepared query templates can only be resolved up by name, not by ID")
            return by_id
        return self._find_by_name(fold(id_or_name)) if id_or_name else None

    def _find_by_name(self, name: str) -> PreparedQuery | None:
        """Find the query named `name` (in lower case), or else the template with the longest prefix of `name`."""
        exact_matches = self._by_name[name]
        if exact_matches:
            return self.table.rows[min(exact_matches)]
        prefixes = (prefix for prefix in self._prefix_lengths.possible_prefixes(name) if self._templates_by_prefix[prefix])
        prefix = max(prefixes, key=len, default=None)
        return None if prefix is None else self.table.rows[min(self._templates_by_prefix[prefix])]
