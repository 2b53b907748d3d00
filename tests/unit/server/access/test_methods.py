"""Every RPC method with a token without permissions, and with only the permissions that it names.

A rejection adds no entry to the log. `test_log_entries.py` checks that for more requests.
"""

import inspect
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from discovery.acl.identity import PermissionDenied, TokenUnknown
from discovery.acl.permissions import Access
from discovery.model.records import (
    DirEntry,
)
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.access.call import ANY_TOKEN, OPEN, Rule
from discovery.server.context import answer
from tests.features.cases import Case, collect_lines
from tests.framework.schema import METHODS
from tests.framework.server_rig import start_cluster

from .cases import CASES, Server, load_rules
from .cases import server as server


def _read(reply: Any, field: str) -> Any:
    for name in field.split("."):
        reply = getattr(reply, name)
    return reply


async def _adds_entries(server: Server, case: Case, token: str) -> bool:
    """Return whether each of several calls makes the log longer. Earlier cases can cause a few delayed entries."""
    for _ in range(10):
        entries = server.count_entries()
        with suppress(PermissionDenied):
            await server.call(case.method, case.request, token)
        if server.count_entries() == entries:
            return False
    return True


async def _describe_problem(server: Server, case: Case) -> str:
    """Return what is wrong with the decisions about a request, or an empty text."""
    await server.tokens.grant("weak", "agent:write")
    for token, expected in (("unknown", TokenUnknown), ("weak", PermissionDenied), ("", PermissionDenied)):
        try:
            reply = await server.call(case.method, case.request, token)
        except expected:
            if token != "unknown" and case.field:
                return f"rejected with token {token!r}, but should be filtered"
            continue
        if token == "unknown" or not case.field:
            return f"allowed with token {token!r}"
        if _read(reply, case.field):
            return f"not filtered with token {token!r}"
    if await _adds_entries(server, case, "weak"):
        return "adds an entry to the log without permissions"
    for missing in case.permissions if len(case.permissions) > 1 else ():
        await server.tokens.grant("partial", *(set(case.permissions) - {missing}))
        try:
            reply = await server.call(case.method, case.request, "partial")
            if not case.field or _read(reply, case.field):
                return f"allowed without {missing}"
        except PermissionDenied:
            pass
        if await _adds_entries(server, case, "partial"):
            return f"adds an entry to the log without {missing}"
    await server.tokens.grant("enough", *case.permissions)
    try:
        reply = await server.call(case.method, case.request, "enough")
    except (PermissionDenied, TokenUnknown) as error:
        return f"rejected with {case.permissions}: {error}"
    except Exception as error:  # The request is permitted, but cannot succeed.
        return "" if any(text in str(error) for text in ("none", "keyring", "Unknown range")) else f"failed: {error}"
    return f"filtered with {case.permissions}" if case.field and not _read(reply, case.field) else ""


async def test_every_method_requires_the_named_permissions(server: Server) -> None:
    problems = {f"{case.method}: {problem}": case.request for case in CASES if (problem := await _describe_problem(server, case))}
    assert problems == {}


def _describe(part: Any) -> str:
    """Return the name of a function of a rule, with the resources and the access that it was created for."""
    if not inspect.isfunction(part):
        return str(part.name if isinstance(part, Access) else part)
    values = [cell.cell_contents for cell in part.__closure__ or ()]
    return part.__name__.lstrip("_") + (f"({', '.join(map(_describe, values))})" if values else "")


def describe_rules(rules: dict[str, Rule]) -> list[str]:
    def describe(rule: Rule) -> str:
        fields = [field for field in rule.__struct_fields__ if field != "any_token"]
        parts = {field: value for field in fields if (value := getattr(rule, field)) != getattr(ANY_TOKEN, field)}
        return " ".join(field if value is True else f"{field}={_describe(value)}" for field, value in parts.items())

    return [f"{name}: {describe(rules[name]) or 'any valid token'}" for name in sorted(rules)]


async def test_rules_are_the_listed_ones(server: Server) -> None:
    """The files show a reviewer the rules of all methods."""
    assert sorted(describe_rules(await load_rules(server))) == collect_lines(Path(__file__).with_name("rules.txt"))


async def test_every_method_has_a_rule(server: Server) -> None:
    rules = await load_rules(server)
    assert set(METHODS) == set(rules)
    assert all(rule.servers_only == METHODS[name].servers_only for name, rule in rules.items())
    without_check = {name for name, rule in rules.items() if rule.is_open or rule.servers_only or rule.checks_itself}
    assert {case.method for case in CASES} | without_check == set(METHODS)


async def test_open_methods_do_not_look_at_the_token(server: Server) -> None:
    for name, rule in (await load_rules(server)).items():
        if rule.is_open:
            request_type = METHODS[name].request_type
            token = {"token": "unknown"} if "token" in request_type.__struct_fields__ else {}
            await server.node.call(METHODS[name], request_type(**token))


async def test_rule_of_a_method_cannot_be_replaced(server: Server) -> None:
    with pytest.raises(ValueError, match=r"KVS\.Get is added twice"):
        server.node.server.context.add_endpoint(methods.KVS_GET, answer(r.IndexedDirEntries), rule=OPEN)


async def test_no_permission_is_needed_without_access_control_lists(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        assert cluster.nodes[0].server.dispatcher._guard is None
        assert await cluster.nodes[0].call(
            methods.KVS_APPLY, r.KVSRequest(op="set", token=str(uuid.uuid4()), dir_ent=DirEntry(key="a"))
        )
