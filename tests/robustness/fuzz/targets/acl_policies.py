"""Rules of ACL policies in HCL and JSON. The second implementation of the decisions is the naive evaluator of `tests/unit/acl`.

- Invalid rules raise `InvalidRules`, also in the translation of legacy rules and in the search for warnings.
- Rules that are valid for a new policy mean the same when the servers read the stored policy.
- Writing the rules as text and parsing them again returns the same rules.
- The authorizer decides like the naive evaluator for the keys that the rules name.
"""

from contextlib import suppress

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.legacy import translate
from discovery.acl.lint import find_warnings
from discovery.acl.permissions import KEY, Access
from discovery.acl.rules import InvalidRules, Rule, parse
from tests.robustness.fuzz.target import Target
from tests.unit.acl.reference_evaluator import is_allowed

_MAX_STARS = 4
"""The naive evaluator needs exponential time for patterns."""


def _parse(text: str, *, strict: bool) -> list[Rule] | None:
    try:
        return [replace(rule, line=0) for rule in parse(text, strict=strict).rules]
    except InvalidRules as error:
        str(error).encode()
        return None


def _check(data: bytes) -> None:
    text = data.decode(errors="replace")
    with suppress(InvalidRules):
        translate(text).encode()
    rules, new_rules = _parse(text, strict=False), _parse(text, strict=True)
    assert new_rules is None or new_rules == rules, "the stored policy differs from the accepted one"
    if rules is None:
        return
    with suppress(InvalidRules):
        "".join(find_warnings(text)).encode()
    assert _parse("\n".join(map(str, rules)), strict=new_rules is not None) == rules
    if any(rule.name.count("*") > _MAX_STARS for rule in rules):
        return
    authorizer = Authorizer(rules, allow_by_default=False, key="")
    for name in {rule.name + end for rule in rules for end in ("", "x")}:
        for access in (Access.READ, Access.WRITE):
            assert authorizer.allows(KEY, access, name) == is_allowed(rules, KEY, access, name, allow_by_default=False), name


TARGET = Target(
    _check,
    {
        "HCL": b'key_prefix "" { policy = "list" }\nkey "a/b" { policy = "deny" } # a\nkey_match "a*b" { policy = "write" }',
        "services": b'service "web" { policy = "write", intentions = "read" }\n/* text */ operator = "read"\nacl = "write"\n',
        "JSON": b'{"key": [{"a\\u00e4": {"policy": "read"}}], "node_prefix": {"": {"Policy": "WRITE"}}, "mesh": "deny"}',
        "heredoc": b'key "a" { policy = "write"\n sentinel { code = <<-EOF\n  main\n  EOF\n } }\nnamespace "a" { b = true }\n',
    },
    (b"key", b"service", b"node", b"_prefix", b"_match", b"policy", b"intentions", b'"read"', b'"write"', b'"deny"', b'"list"',
     b' "a" { policy = "read" }\n', b"<<EOF\n", b"\nEOF\n", b"/*", b"*/", b"\\ud800", b"\\u0000", b"null"),
    max_bytes=1024,
)  # fmt: skip
