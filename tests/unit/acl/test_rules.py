"""Text of policies: accepted forms, and errors that name the position and the fix."""

import re

import pytest

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import ACL, KEY, MESH, NODE, OPERATOR, SERVICE, Access
from discovery.acl.rules import InvalidRules, Match, Rule, parse


def rules(text: str) -> set[Rule]:
    parsed = parse(text)
    return {Rule(rule.resource, rule.name, rule.access, rule.match, rule.intentions) for rule in parsed.rules}


OPERATOR_READ = Rule(OPERATOR, "", Access.READ, Match.PREFIX)
APP_WRITE = Rule(KEY, "app/", Access.WRITE, Match.PREFIX)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", set()),
        ("# only a comment", set()),
        ("/* two\nlines */ // and one", set()),
        ('operator = ""', set()),
        ('operator = "read"', {OPERATOR_READ}),
        ('mesh = "write"', {Rule(MESH, "", Access.WRITE, Match.PREFIX)}),
        ('key_prefix "app/" { policy = "write" }', {APP_WRITE}),
        ('key_prefix "app/" {\n  policy = "write"\n}\noperator = "read"', {APP_WRITE, OPERATOR_READ}),
        ('key_prefix app/ { policy = "write" }', None),
        ('KEY_PREFIX "app/" { Policy = "WRITE" }', {APP_WRITE}),
        ('"key_prefix" "app/" { "policy" = "write" }', {APP_WRITE}),
        ('key_prefix = { "app/" = { policy = "write" } }', {APP_WRITE}),
        ('key_prefix { "app/" { policy = "write", } }', {APP_WRITE}),
        ('node web { policy = "read" }', {Rule(NODE, "web", Access.READ)}),
        ('key "a" { policy = "list" }', {Rule(KEY, "a", Access.LIST)}),
        ('key "a\\n\\"b" { policy = "read" }', {Rule(KEY, 'a\n"b', Access.READ)}),
        ('service "a" { policy = "deny" intentions = "write" }', {Rule(SERVICE, "a", Access.DENY, intentions=Access.WRITE)}),
        ('service "a" { policy = "read" intentions = "" }', {Rule(SERVICE, "a", Access.READ)}),
        ('{"key_prefix":{"app/":{"policy":"write"}},"operator":"read"}', {APP_WRITE, OPERATOR_READ}),
        (
            ' {"key":[{"a":{"policy":"read"}},{"b":{"policy":"deny"}}]}',
            {Rule(KEY, "a", Access.READ), Rule(KEY, "b", Access.DENY)},
        ),
        ('{"operator":"read",}', {OPERATOR_READ}),
        ('operator = "read", key_prefix "app/" { policy = "write" }', {APP_WRITE, OPERATOR_READ}),
        ('key_prefix "app/" { policy = "deny" policy = "write" }', {APP_WRITE}),
        ('service_match "*-db" { policy = "read" }', {Rule(SERVICE, "*-db", Access.READ, Match.PATTERN)}),
        ("{}", set()),
        # Stored policies keep their meaning where it differs from that in a configuration file.
        ('key "${a\\/" { policy = "read" }', {Rule(KEY, "${a/", Access.READ)}),
        ('node\u00a010.0.0.1 = { policy = "read" }', {Rule(NODE, "10.0.0.1", Access.READ)}),
        ('key_prefix = [{} {"app/" { policy = "write" }}]', {APP_WRITE}),
        ('key "\\x41" { policy = "read" }', None),
        ('/**/ { operator = "read" }', None),
    ],
)
def test_valid_policy_is_read(text: str, expected: set[Rule] | None) -> None:
    if expected is None:
        with pytest.raises(InvalidRules):
            parse(text)
    else:
        assert rules(text) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("key {", "line 1, column 5: this '{' is never closed"),
        (
            'keys "a" { policy = "deny" }',
            'line 1, column 1: unknown resource "keys"; did you mean "key"?',
        ),
        (
            '\n  colour = "deny"',
            'line 2, column 3: unknown resource "colour"; expected one of: acl, agent',
        ),
        (
            'key "a" { polcy = "read" }',
            'line 1, column 11: unknown field "polcy" of key "a"; did you mean',
        ),
        (
            'key "a" {}',
            'Invalid key policy: line 1, column 5: key "a" has no policy; add policy = "deny", "read", "list" or "write"',
        ),
        ('key "a" { policy = "perhaps" }', 'Invalid key policy: line 1, column 20: the level is "perhaps", expected "deny", '),
        ('key_prefix "a" { policy = "x" }', "Invalid key_prefix policy: line 1, column 27: "),
        (
            'node "a" { policy = "list" }',
            'Invalid node policy: line 1, column 21: the level is "list", expected "deny", "read"',
        ),
        ('service "a" { policy = "read" intentions = "x" }', "Invalid service intentions policy: line 1, column 44: "),
        ('operator = "list"', "Invalid operator policy: line 1, column 12: "),
        (
            'operator "" { policy = "read" }',
            'line 1, column 1: operator has no name and no block; write operator = "',
        ),
        ('key = "read"', 'line 1, column 1: key needs a name; write key "<name>" { policy = "read" }'),
        (
            'key "a" = "read"',
            'line 1, column 5: key "a" needs a block; write key "a" { policy = "read" }',
        ),
        ("operator = read", 'line 1, column 12: put text in quotes: "read"'),
        (
            'key "a { policy = "read" }',
            "line 1, column 24: this text has no closing quote on its line",
        ),
        ('{"operator":"read"', "line 1, column 1: this '{' is never closed"),
        ('{"operator":"read"} x', "line 1, column 21: unexpected 'x' after the closing brace"),
        ('{"operator":"read" "acl":"read"}', "line 1, column 20: unexpected '\"acl\"', expected ',' or '}'"),
        ('{"operator" "read"}', "line 1, column 2: \"operator\" needs ':' and a value"),
        ('{operator:"read"}', "line 1, column 2: unexpected 'operator'"),
        ('key "a" { policy = "\ud800" }', 'Invalid key policy: line 1, column 20: the level is "\ufffd"'),
        ('key "a" { sentinel = <<A\n', "line 1, column 22: this heredoc has no closing line"),
        ("/* never closed", "line 1, column 1: this comment has no closing"),
        ('key_match "a" { policy = "read" }', "line 1, column 11: key_match \"a\" has no '*'; use key for a single name"),
        ("}", "line 1, column 1: unexpected '}'"),
        ("operator", "line 1, column 1: operator needs '=' and a value"),
        ("operator =", "line 1, column 11: the text ends, expected a value"),
        ("a " * 1000, "line 1, column 65: the blocks are nested too deeply"),
        ('{"a":' * 10_000, "line 1, column 162: the blocks are nested too deeply"),
        ('key "\\q" { policy = "read" }', "line 1, column 6: unknown escape"),
    ],
)
def test_invalid_policy_names_position_and_fix(text: str, message: str) -> None:
    with pytest.raises(InvalidRules) as error:
        parse(text)
    expected = message if message.startswith("Invalid") else f"Failed to parse ACL rules: {message}"
    assert error.value.text.startswith(expected)
    assert error.value.status == 400


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ('key "a" { policy = "read" policy = "deny" }', 'line 1, column 27: key "a" sets policy twice; only the last one'),
        (
            'service "" { policy = "read" }',
            'line 1, column 9: service "" matches only the empty name; did you mean service_prefix',
        ),
        (
            'key "a" { policy = "read" }\nkey "a" { policy = "deny" }',
            'line 2, column 5: key "a" is also in line 1; the stronger',
        ),
        ('operator = "write"\noperator = "read"', "line 2, column 1: operator is also in line 1; only the last one counts"),
        (
            'key "a" { policy = "read" sentinel { code = <<EOF\nmain\nEOF\n} }',
            "line 1, column 27: sentinel has no effect",
        ),
    ],
)
def test_suspicious_rule_causes_warning(text: str, warning: str) -> None:
    (message,) = parse(text).warnings
    assert message.startswith(warning)


def test_last_rule_of_unnamed_resource_counts() -> None:
    assert rules('operator = "write"\noperator = "read"') == {OPERATOR_READ}


def test_rule_prints_as_it_is_written() -> None:
    text = 'acl = "read"\nservice_prefix "a" { policy = "read" intentions = "write" }\nkey "b" { policy = "list" }'
    parsed = parse(text)
    assert "\n".join(map(str, parsed.rules)) == text
    assert [rule.line for rule in parsed.rules] == [1, 2, 3]
    assert parsed.rules[0].resource == ACL


def test_long_rules_are_refused_only_when_they_are_new() -> None:
    text = "#" * 65_536
    assert parse(text).rules == ()
    with pytest.raises(InvalidRules, match="has 65537 characters, and at most 65536 are allowed"):
        parse(text + "#")
    assert parse(text + "#", strict=False).rules == ()


@pytest.mark.parametrize(
    ("known", "text", "is_refused"),
    [
        ('service "a" { policy = "write" }', 'service "a" { policy = "write" intention = "read" }', False),
        ('service "a" { policy = "deny" }', 'service "a" { policy = "deny" intention = "deny" }', False),
        ('node "a" { policy = "write" }', 'node "a" { policy = "write" intentions = "deny" }', False),
        ('key "a" { policy = "write" }', 'key "a" { policy = "write" comment = "read" }', False),
        ("", 'service "a" { policy = "write" intention = "deny" }', True),
        ("", 'service "a" { policy = "write" intentions = "write" intention = "read" }', True),
        ("", 'key "a" { policy = "write" polcy = "read" }', True),
        ("", 'key "a" { policy = "write" access = "DENY" }', True),
    ],
)
def test_unknown_field_is_refused_only_if_it_restricts(known: str, text: str, is_refused: bool) -> None:
    (warning,) = parse(text, strict=False).ignored
    if is_refused:
        with pytest.raises(InvalidRules, match=re.escape(warning)):
            parse(text)
    else:
        assert parse(text).rules == parse(known).rules


@pytest.mark.parametrize("level", ["deny", "read", "list", "write"])
@pytest.mark.parametrize("wider", ["read", "list", "write"])
@pytest.mark.parametrize("header", ['key_prefix ""', 'key_prefix "a/"', 'key_prefix "b"', 'key "a/b"', 'node_prefix ""'])
def test_unknown_resource_is_refused_only_if_it_restricts(header: str, wider: str, level: str) -> None:
    known = f'{header} {{ policy = "{"read" if header.startswith("node") else wider}" }}'
    text = f'keys "a/b" {{ policy = "{level}" }} {known}'
    actual, meant = (
        Authorizer(parse(each).rules, allow_by_default=False, key="") for each in (known, text.replace("keys", "key"))
    )
    if level == "deny" or any(actual.allows("key", access, "a/b") > meant.allows("key", access, "a/b") for access in Access):
        with pytest.raises(InvalidRules, match='unknown resource "keys"'):
            parse(text)
    else:
        assert (parse(text).rules, len(parse(text).ignored)) == (parse(known).rules, 1)


def test_misspelled_mesh_rule_must_not_leave_the_access_of_operator() -> None:
    assert parse('operator = "read" mesch = "read"').ignored
    with pytest.raises(InvalidRules):
        parse('operator = "write" mesch = "read"')


@pytest.mark.parametrize(
    "text",
    ['key_prefix "" { policy = "write" RULE }', 'key_prefix "" { policy = "write" } rules { RULE }',
     'key "b" { policy = "deny" RULE } key_prefix "" { policy = "write" }'],
)  # fmt: skip
def test_rule_inside_another_block_is_refused_only_if_it_restricts(text: str) -> None:
    assert parse(text.replace("RULE", 'key_prefix "a/" { policy = "write" }')).ignored
    for level in ("deny", "read"):
        restricting = text.replace("RULE", f'key_prefix "a/" {{ policy = "{level}" }}')
        assert parse(restricting, strict=False).ignored
        with pytest.raises(InvalidRules, match="would grant more access"):
            parse(restricting)


def test_block_of_a_namespace_is_reported_as_ignored() -> None:
    (remark,) = parse('namespace "default" { key_prefix "a/" { policy = "read" } }').ignored
    assert "namespace has no effect" in remark


@pytest.mark.parametrize("keyword", ["namespace", "Namespace_Prefix", "partition", "partition_prefix"])
@pytest.mark.parametrize("name", ["default", "", "services", "operator"])
def test_enterprise_block_is_rejected_only_if_it_restricts(keyword: str, name: str) -> None:
    wider = 'key_prefix "" { policy = "write" }'
    for body in ('key "a" { policy = "LEVEL" }', 'namespace "default" { key_prefix "a/" { policy = "LEVEL" } }'):
        text = f'{keyword} "{name}" {{ {body} }} {wider}'
        assert parse(text.replace("LEVEL", "write")).ignored
        for level in ("deny", "read"):
            assert parse(text.replace("LEVEL", level), strict=False).rules == parse(wider).rules
            with pytest.raises(InvalidRules, match="would grant more access"):
                parse(text.replace("LEVEL", level))
