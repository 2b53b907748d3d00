"""Filter expressions: grammar, evaluation by field type, and errors."""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.model.agent import AgentService
from discovery.model.records import (
    CheckServiceNode,
    Node,
    NodeService,
    ServiceNode,
)
from discovery.syntax.filters.evaluation import compile_filter
from discovery.syntax.filters.syntax import FilterError, parse_filter
from discovery.tasks.filtering import apply_filter
from tests.framework.samples.filters import INSTANCE, WEB


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ('Node == "n1"', True),
        ("Node == n1", True),
        ("Node == `n1`", True),
        ("Node==n1", True),
        ("Node != n1", False),
        ("ServicePort == 80", True),
        ("ServicePort == 81", False),
        ("ServicePort != 81", True),
        ("ServiceWeights.Passing == 3", True),
        ("ServiceEnableTagOverride == true", True),
        ("ServiceConnect.Native == false", True),
        ("v1 in ServiceTags", True),
        ('"v2" in ServiceTags', False),
        ("v2 not in ServiceTags", True),
        ("ServiceTags contains blue", True),
        ("ServiceTags not contains blue", False),
        ("ServiceTags is empty", False),
        ("ServiceTags is not empty", True),
        ("rack in ServiceMeta", True),
        ("ServiceMeta contains rack", True),
        ("ServiceMeta.rack == r1", True),
        ('ServiceMeta["some-key"] == x', True),
        ("ServiceMeta.none == x", False),
        ("ServiceMeta.none != x", True),
        ("x in ServiceMeta.none", False),
        ("x not in ServiceMeta.none", True),
        ("ServiceMeta.none matches x", False),
        ("ServiceMeta.none not matches x", True),
        ("NodeMeta is empty", True),
        ("NodeMeta.rack == r1", False),
        ("rack in NodeMeta", False),
        ("ServiceTaggedAddresses.lan.Port == 8080", True),
        ("ServiceTaggedAddresses.wan.Port == 8080", False),
        ("ServiceProxy.Upstreams.DestinationName == mq", True),
        ("ServiceProxy.Upstreams.DestinationName != db", True),
        ("ServiceProxy.Upstreams.DestinationName == none", False),
        ("ServiceProxy.Upstreams is not empty", True),
        ('ServiceID matches "^web-[0-9]$"', True),
        ("ServiceID matches eb", True),
        ('ServiceID not matches "^eb"', True),
        ("eb in ServiceName", True),
        ("ServiceName contains eb", True),
        ("not Node == n1", False),
        ("not not Node == n1", True),
        (r"Node matches `^n\d\z`", True),
        ("Node matches ``", True),
        ("not (Node == n1 and ServicePort == 81)", True),
        ("Node == x or Node == n1 and ServicePort == 80", True),
        ("(Node == n1 or Node == x) and ServicePort == 81", False),
        ("Node == n1 and not ServicePort == 81", True),
        ("  Node\t==\n n1  ", True),
        (r'ServiceName == "w\eb"', True),
        ("Node == not", False),
        ("Node == or or Node == n1", True),
        ("((((Node == n1))))", True),
        ("not (((Node == n1)))", False),
        ("ServiceMeta[`rack`] == r1", True),
        ("contains in ServiceTags", False),
    ],
)
def test_expression_is_evaluated_on_service(expression: str, expected: bool) -> None:
    assert compile_filter(expression, ServiceNode)(WEB) is expected


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("Checks.Status == warning", True),
        ("Checks.Status == critical", False),
        ("Checks.Status != passing", True),
        ("Checks is empty", False),
        ("Node.Meta.os == linux", True),
        ("Service.Meta is empty", True),
        (r'Checks.Output contains "say \"hi\""', True),
    ],
)
def test_expression_is_evaluated_on_nested_records(expression: str, expected: bool) -> None:
    assert compile_filter(expression, CheckServiceNode)(INSTANCE) is expected


def test_comparison_never_matches_empty_list() -> None:
    empty = CheckServiceNode(node=Node(), service=NodeService(), checks=[])
    assert not compile_filter("Checks.Status == passing", CheckServiceNode)(empty)
    assert not compile_filter("Checks.Status != passing", CheckServiceNode)(empty)


@pytest.mark.parametrize(
    ("expression", "text"),
    [
        ("Foo == x", 'Selector "Foo" is not valid'),
        ("node == x", 'Selector "node" is not valid'),
        ("CreateIndex == 1", 'Selector "CreateIndex" is not valid'),
        ("Node.x == 1", 'Selector "Node.x" is not valid'),
        ("Node is not empty", 'Invalid match operator "Is Not Empty" for selector "Node"'),
        ("ServicePort == 99999999999999999999", "value out of range"),
        ("ServiceConnect.SidecarService is empty", 'Selector "ServiceConnect.SidecarService" is not valid'),
        ("ServiceMeta == x", 'Invalid match operator "Equal" for selector "ServiceMeta"'),
        ("Node is empty", 'Invalid match operator "Is Empty" for selector "Node"'),
        ("80 in ServicePort", 'Invalid match operator "In" for selector "ServicePort"'),
        (
            "ServicePort == abc",
            'Failed to coerce value "abc" for selector "ServicePort": strconv.ParseInt: parsing "abc": invalid syntax',
        ),
        ("Node", "1:5 (4): no match found, expected"),
        ("Node ==", "1:8 (7): no match found, expected"),
        ("Node == 'x'", "1:9 (8): no match found, expected"),
        ("Node == x and", "1:14 (13): no match found, expected"),
        ("Node == x y", "1:11 (10): no match found, expected"),
        ("(Node == x", '1:11 (10): no match found, expected: ")"'),
        ("Node == a\nor\n ==", "3:2 (14): no match found, expected"),
        ("", "1:1 (0): no match found, expected"),
        ('"x" == Node', "no match found, expected"),
        ('x in "Node"', "1:6 (5): no match found, expected: selector"),
        ('Node matches "["', 'Failed to compile regular expression "["'),
    ],
)
def test_invalid_expression_raises_consul_error(expression: str, text: str) -> None:
    with pytest.raises(FilterError) as caught:
        compile_filter(expression, ServiceNode)
    assert caught.value.text.startswith("Failed to create boolean expression evaluator: ")
    assert text in caught.value.text
    assert caught.value.status == 400


@pytest.mark.parametrize("pattern", ["(a+)+b", "(a|aa)*b", r"(\w*)*b", "(?:a*){20}b", "(.*)+b"])
def test_pattern_matches_in_linear_time(pattern: str) -> None:
    """These patterns take exponential time in a matcher that backtracks."""
    assert not compile_filter(f"Node matches `{pattern}$`", Node)(Node(node="a" * 4096 + "c"))


@pytest.mark.parametrize("pattern", [r"(a)\1", "(?=a)", "("])
def test_invalid_pattern_is_refused(pattern: str) -> None:
    with pytest.raises(FilterError, match="error parsing regexp: "):
        compile_filter(f"Node matches `{pattern}`", Node)


def test_nesting_and_length_are_limited() -> None:
    with pytest.raises(FilterError, match="nested deeper"):
        compile_filter("not (" * 1000 + "Node == x" + ")" * 1000, Node)
    with pytest.raises(FilterError, match="longer than"):
        compile_filter("Node == x" + " " * 10_000, Node)


async def test_apply_filter_returns_matching_items() -> None:
    nodes = [Node(node="a"), Node(node="b")]
    assert await apply_filter("Node == b", Node, nodes) == [nodes[1]]
    assert await apply_filter("", Node, nodes) == nodes


def test_expression_is_evaluated_on_agent_service() -> None:
    assert compile_filter("p in Tags and Port == 1", AgentService)(AgentService(tags=["p"], port=1))


# --- Generated expressions -----------------------------------------------------------------------------------------

WORDS = [
    "Node", "ServicePort", "ServiceTags", "ServiceMeta.rack", "==", "!=", "not", "and", "or", "in", "is", "empty", "contains",
    "matches", "(", ")", "[", "]", '"x"', "`^a`", "80", "-1.5", ".", "x/y", '"',
]  # fmt: skip
NAMES = st.sampled_from(["a", "b", "ab", "not", "or", "a b", 'say "hi"', "", "x/y", "é"])


class Expression(NamedTuple):
    """Filter expression, and an equal predicate in Python."""

    text: str
    matches: Callable[[Node], bool]


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def equals(value: str) -> Expression:
    return Expression(f"Node == {quoted(value)}", lambda node: node.node == value)


def not_contains(value: str) -> Expression:
    return Expression(f"Node not contains {quoted(value)}", lambda node: value not in node.node)


def has_key(value: str) -> Expression:
    return Expression(f"{quoted(value)} in Meta", lambda node: value in (node.meta or {}))


def map_value_differs(value: str) -> Expression:
    return Expression(f"Meta[{quoted(value)}] != x", lambda node: (node.meta or {}).get(value) != "x")


COMPARISONS = st.one_of(*(st.builds(make, NAMES) for make in (equals, not_contains, has_key, map_value_differs))) | st.just(
    Expression("Meta is empty", lambda node: not node.meta)
)


def negation(part: Expression) -> Expression:
    return Expression(f"not ({part.text})", lambda node: not part.matches(node))


def conjunction(left: Expression, right: Expression) -> Expression:
    return Expression(f"({left.text}) and ({right.text})", lambda node: left.matches(node) and right.matches(node))


def disjunction(left: Expression, right: Expression) -> Expression:
    return Expression(f"{left.text} or {right.text}", lambda node: left.matches(node) or right.matches(node))


EXPRESSIONS = st.recursive(
    COMPARISONS,
    lambda part: st.builds(negation, part) | st.builds(conjunction, part, part) | st.builds(disjunction, part, part),
    max_leaves=8,
)
NODES = st.builds(Node, node=NAMES, meta=st.none() | st.dictionaries(NAMES, st.sampled_from(["x", "y"]), max_size=3))


@settings(deadline=None)
@given(EXPRESSIONS, NODES)
def test_generated_expression_equals_python_predicate(expression: Expression, node: Node) -> None:
    assert compile_filter(expression.text, Node)(node) is expression.matches(node)


@settings(deadline=None)
@given(st.text(max_size=60) | st.lists(st.sampled_from(WORDS), max_size=12).map(" ".join))
def test_arbitrary_text_is_compiled_or_refused(text: str) -> None:
    with suppress(FilterError):
        assert compile_filter(text, ServiceNode)(WEB) in (True, False)


@pytest.mark.parametrize(
    ("record", "selector"),
    [
        (WEB, "ServiceMeta.none"),
        (WEB, "NodeMeta.none"),
        (WEB, "ServiceTaggedAddresses.wan.Address"),
        (INSTANCE, "Node.Meta.env"),
        (INSTANCE, "Node.Locality.Zone"),
        (AgentService(), "Proxy.DestinationServiceName"),
    ],
)
@given(value=st.text("ab.", max_size=2))
@settings(max_examples=10, deadline=None)
def test_missing_text_satisfies_only_negative_operators(record: object, selector: str, value: str) -> None:
    for positive, negative in (("==", "!="), ("contains", "not contains"), ("matches", "not matches")):
        assert compile_filter(f'{selector} {positive} "{value}"', type(record))(record) is False
        assert compile_filter(f'{selector} {negative} "{value}"', type(record))(record) is True


def test_list_in_missing_part_is_empty() -> None:
    assert compile_filter("Proxy.Upstreams is empty", AgentService)(AgentService()) is True
    assert compile_filter("Proxy.Upstreams is not empty", AgentService)(AgentService()) is False


@pytest.mark.parametrize(
    "text", ["a == b or c is not empty and d not in e", "a contains b or not c matches d", "a is empty and b not matches c"]
)
def test_keyword_is_a_whole_word(text: str) -> None:
    """Otherwise `a == b order == 1` would mean `a == b or der == 1`."""
    for space in re.finditer(r"(?<=\w\w) ", text):
        with suppress(FilterError):
            assert parse_filter(text[: space.start()] + text[space.end() :]) != parse_filter(text), space
    assert parse_filter(text)
