"""Filter expressions, applied to instances of services.

- Invalid expressions raise `FilterError`, and valid ones raise nothing for records with and without optional fields.
- Writing an expression as text and parsing it again returns the same expression.
- The negation of an expression matches exactly the other records.
"""

import re

from msgspec.structs import fields

from discovery.model.agent import AgentService
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, ServiceNode
from discovery.syntax.filters.evaluation import compile_filter
from discovery.syntax.filters.expressions import And, Comparison, Expression, Not
from discovery.syntax.filters.syntax import MAX_DEPTH, FilterError, parse_filter
from tests.framework.samples.filters import INSTANCE, WEB
from tests.robustness.fuzz.target import Target

_RECORDS: dict[type, list[object]] = {
    ServiceNode: [WEB, ServiceNode()],
    CheckServiceNode: [INSTANCE, CheckServiceNode(node=Node(), service=NodeService(), checks=[HealthCheck()])],
    AgentService: [AgentService()],
}
_OPERATORS = {
    "Equal": "{0} == {1}", "Not Equal": "{0} != {1}", "In": "{1} in {0}", "Not In": "{1} not in {0}",
    "Matches": "{0} matches {1}", "Not Matches": "{0} not matches {1}", "Is Empty": "{0} is empty",
    "Is Not Empty": "{0} is not empty",
}  # fmt: skip
"""Forms for a selector and a value. `contains` is not among them, because a selector with the name `not` cannot precede it."""

# The first call creates the parser, which must not count as the time of an input.
parse_filter("a == b")


def _check(data: bytes) -> None:
    text = data.decode(errors="replace")
    try:
        expression = parse_filter(text)
    except FilterError as error:
        str(error).encode()
        return
    assert parse_filter(_format(expression)) == expression
    for record_type, records in _RECORDS.items():
        try:
            matches = compile_filter(text, record_type)
        except FilterError as error:
            str(error).encode()
            continue
        results = [matches(record) for record in records]
        if expression.depth < MAX_DEPTH:
            differs = compile_filter(f"not ({text})", record_type)
            assert [not differs(record) for record in records] == results


def _format(expression: Expression) -> str:
    if isinstance(expression, Comparison):
        selector = expression.selector[0] + "".join(f"[{_quote(name)}]" for name in expression.selector[1:])
        return _OPERATORS[expression.operator].format(selector, _quote(expression.value))
    if isinstance(expression, Not):
        return f"not ({_format(expression.part)})"
    return (" and " if isinstance(expression, And) else " or ").join(f"({_format(part)})" for part in expression.parts)


def _quote(text: str) -> str:
    return '"' + re.sub(r'["\\]', r"\\\g<0>", text) + '"'


def _list_names() -> set[bytes]:
    types = (*_RECORDS, Node, NodeService, HealthCheck)
    return {field.encode_name.encode() for record_type in types for field in fields(record_type)}


TARGET = Target(
    _check,
    {
        "logic": b'not (Node == "n1" or ServicePort != 80) and v1 in ServiceTags',
        "maps": b'ServiceMeta["some-key"] matches `^x+$` and ServiceTaggedAddresses.lan.Port == 8080 or NodeMeta is empty',
        "lists": b'Checks.Output not contains "\\"hi\\"" and Service.Proxy.Upstreams is not empty and "os" not in Node.Meta',
        "types": b"ServiceEnableTagOverride == true or ServiceWeights.Passing == -3.5",
        "pattern": b'Service not matches "(?i)(a|b){2,5}\\\\pL[[:alpha:]]*" or Weights.Warning == 1',
    },
    (b" and ", b" or ", b"not ", b" in ", b" contains ", b" matches ", b" is empty", b" == ", b" != ", b'["a"]',
     b"{1000}", b"a{0,1000}", *sorted(_list_names())),
    max_bytes=512,
)  # fmt: skip
