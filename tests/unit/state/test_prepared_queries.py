"""Prepared queries: names, sessions and templates (reference: HTTP API 13)."""

from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r

from .store_helpers import StoreHarness, query, session, uuid


@pytest.fixture
def harness() -> StoreHarness:
    created = StoreHarness()
    created.register("n1")
    return created


def template(
    number: int, name: str, regexp: str = "", *, remove_empty_tags: bool = False, **service: Any
) -> c.PreparedQueryChange:
    query_template = m.QueryTemplate(type="name_prefix_match", regexp=regexp, remove_empty_tags=remove_empty_tags)
    query_service = m.QueryService(**{"service": "web", **service})
    given = m.PreparedQuery(id=uuid(number), name=name, template=query_template, service=query_service)
    return c.PreparedQueryChange(r.PreparedQueryRequest(op="create", query=given))


def resolve(harness: StoreHarness, name: str, segment: str = "") -> m.PreparedQuery:
    found = harness.store.queries.resolve(name, segment).value
    assert found is not None
    return found


def test_prepared_query_can_be_created_updated_and_deleted(harness: StoreHarness) -> None:
    assert harness.apply(query(1, "Q")) == uuid(1)
    assert resolve(harness, "q").id == resolve(harness, uuid(1)).id == uuid(1)
    assert harness.apply(query(1, "other", op="update")) == uuid(1)
    found = harness.store.queries.get(uuid(1)).value
    assert found is not None
    assert (found.name, found.create_index, found.modify_index) == ("other", 2, 3)
    assert harness.store.queries.resolve("q").value is None
    assert harness.apply(query(1, "", op="delete")) == uuid(1)
    assert harness.store.queries.list_all().value == []
    assert harness.store.queries.resolve("").value is None


def test_query_id_ignores_case(harness: StoreHarness) -> None:
    letters = "abcdef00-0000-0000-0000-000000000001"
    given = m.PreparedQuery(id=letters, name="q")
    harness.apply(c.PreparedQueryChange(r.PreparedQueryRequest(op="create", query=given)))
    assert harness.store.queries.get(letters.upper()).value is not None
    assert resolve(harness, letters.upper()).id == letters


def test_queries_are_listed_by_id(harness: StoreHarness) -> None:
    for number in (3, 1, 2):
        harness.apply(query(number, f"q{number}"))
    assert [found.id for found in harness.store.queries.list_all().value] == [uuid(1), uuid(2), uuid(3)]


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (query(2, "Q1"), "name 'Q1' aliases an existing query name"),
        (template(2, "q1"), "name 'q1' aliases an existing query name"),
        (query(2, uuid(1)), f"name '{uuid(1)}' aliases an existing query ID"),
        (query(2, "x", session="short"), "failed session lookup: index error: UUID must be 36 characters"),
        (query(2, "x", session=uuid(9)), f'invalid session "{uuid(9)}"'),
        (query(2, "x", op="zap"), "Unknown prepared query operation: zap"),
        (query(2, "x", template=m.QueryTemplate(type="zap")), "failed compiling template: Bad Template.Type 'zap'"),
        (c.PreparedQueryChange(r.PreparedQueryRequest(op="create")), "missing query ID"),
        (
            template(2, "x", service="${nope}"),
            "failed compiling template: Bad evaluation for '${nope}' in Service.Service: 1:3: unknown variable accessed: nope",
        ),
    ],
)
def test_invalid_query_is_refused(harness: StoreHarness, command: c.Command, text: str) -> None:
    harness.apply(query(1, "q1"))
    assert harness.expect_error(command).removeprefix("raft apply failed: ") == text
    assert [found.id for found in harness.store.queries.list_all().value] == [uuid(1)]


def test_template_with_invalid_regexp_is_refused(harness: StoreHarness) -> None:
    assert (
        harness.expect_error(template(2, "x", "("))
        == "raft apply failed: failed compiling template: Bad Regexp: error parsing regexp: missing closing ): `(`"
    )


def test_query_name_may_look_like_an_unused_id(harness: StoreHarness) -> None:
    assert harness.apply(query(1, uuid(9))) == uuid(1)
    assert resolve(harness, uuid(9)).id == uuid(1)


def test_query_update_may_keep_the_name(harness: StoreHarness) -> None:
    harness.apply(query(1, "q1"))
    assert harness.apply(query(1, "Q1", op="update", service="db")) == uuid(1)


def test_second_template_without_a_name_is_refused(harness: StoreHarness) -> None:
    harness.apply(template(1, ""))
    assert harness.expect_error(template(2, "")) == "raft apply failed: a query template with an empty name already exists"
    assert harness.apply(template(1, "", service="other")) == uuid(1)


def test_destroying_a_session_deletes_only_its_queries(harness: StoreHarness) -> None:
    harness.apply(session(1))
    harness.apply(query(1, "bound", session=uuid(1)))
    harness.apply(query(2, "free"))
    harness.destroy_session(uuid(1))
    assert [found.name for found in harness.store.queries.list_all().value] == ["free"]


# --- Templates --------------------------------------------------------------------------------------------------------


def test_lookup_prefers_exact_name_then_longest_prefix(harness: StoreHarness) -> None:
    harness.apply(template(1, "", service="all-${name.full}"))
    harness.apply(template(2, "geo-", service="geo-${name.suffix}"))
    harness.apply(template(3, "geo-db-", service="db-${name.suffix}"))
    harness.apply(query(4, "geo-db-exact", service="exact"))
    services = {name: resolve(harness, name).service.service for name in ("x", "geo-web", "GEO-DB-1", "geo-db-exact", "geo")}
    assert services == {"x": "all-x", "geo-web": "geo-web", "GEO-DB-1": "db-1", "geo-db-exact": "exact", "geo": "all-geo"}


def test_template_lookup_by_id_is_refused(harness: StoreHarness) -> None:
    harness.apply(template(1, "geo-"))
    with pytest.raises(RequestFailed, match="prepared query templates can only be resolved up by name, not by ID"):
        harness.store.queries.resolve(uuid(1))


def test_template_variables_are_replaced_in_all_text_fields(harness: StoreHarness) -> None:
    harness.apply(
        template(
            1,
            "geo-",
            r"^geo-(.)-(.*)$",
            service="${match(2)}",
            near="${name.full}",
            tags=["${match(1)}", "$${x}", "${ name.prefix }", "$${a ${b $${c"],
            node_meta={"a": "${name.suffix}"},
            service_meta={"b": "${agent.segment}"},
            ignore_check_ids=["${match(0)}"],
            failover=m.QueryFailover(nearest_n=2, datacenters=["dc-${match(1)}"]),
        )
    )
    assert resolve(harness, "geo-x-Web", "seg").service == m.QueryService(
        service="Web",
        near="geo-x-Web",
        tags=["x", "${x}", "geo-", "${a ${b ${c"],
        node_meta={"a": "x-Web"},
        service_meta={"b": "seg"},
        ignore_check_ids=["geo-x-Web"],
        failover=m.QueryFailover(nearest_n=2, datacenters=["dc-x"]),
    )


def test_variables_without_closing_brace_take_linear_time(harness: StoreHarness) -> None:
    """With quadratic time, this test would need hours."""
    tags = ["${" * 1_000_000]
    harness.apply(template(1, "geo-", tags=tags))
    assert resolve(harness, "geo-x").service.tags == tags


def test_missing_regexp_groups_become_empty(harness: StoreHarness) -> None:
    harness.apply(template(1, "geo-", r"^geo-(a)?", service="x${match(1)}${match(7)}", tags=["${match(1)}", "t"]))
    assert resolve(harness, "geo-b").service.service == "x"
    assert resolve(harness, "geo-b").service.tags == ["", "t"]


def test_template_can_remove_empty_tags(harness: StoreHarness) -> None:
    harness.apply(template(1, "geo-", r"^geo-(a)?", remove_empty_tags=True, tags=["${match(1)}", "t"]))
    assert resolve(harness, "geo-b").service.tags == ["t"]
    assert resolve(harness, "geo-a").service.tags == ["a", "t"]


def test_variables_in_a_plain_query_are_not_replaced(harness: StoreHarness) -> None:
    harness.apply(query(1, "q", service="${name.full}"))
    assert resolve(harness, "q").service.service == "${name.full}"
