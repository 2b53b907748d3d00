"""A deleted ACL object stays deleted, whenever an update or a login arrives."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.features.login.providers import Signer
from tests.framework.agents import SHORT_TIMEOUTS, Agent, background, current_back_end, run_agent
from tests.framework.operations.acls import MANAGEMENT, call
from tests.framework.virtual.agents import disk_of, run_virtual_agents
from tests.framework.waiting import until

ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}'
SIGNER = Signer()
METHOD = {"Name": "ci", "Type": "jwt", "TokenLocality": "global", "Config": {"JWTValidationPubKeys": [SIGNER.pem]}}
RULE = {"AuthMethod": "ci", "BindType": "service", "BindName": "web"}
OBJECTS = {
    "token": {"Policies": [{"Name": "global-management"}]},
    "policy": {"Name": "some", "Rules": 'operator = "write"'},
    "role": {"Name": "some"},
    "binding-rule": RULE,
}
WRITE_SECONDS = 0.04
DELAYS = [step * WRITE_SECONDS / 2 for step in range(8)]
"""Seconds between the two requests. They cover each step of the deletion."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with run_virtual_agents(0), run_agent(tmp_path, "s1", "-server", "-bootstrap", SHORT_TIMEOUTS, ACL) as agent:
        until(lambda: call(agent, "PUT", "acl/auth-method", METHOD)[0] == 200, "the leader to accept changes")
        disk_of(agent).slow(WRITE_SECONDS)
        yield agent


def send_during_deletion(server: Agent, path: str, delay: float, send: Callable[[], Any]) -> int:
    """Delete an object, and return the status of a request that starts `delay` seconds later."""
    with background() as pool:
        deletion = pool.submit(call, server, "DELETE", path)
        current_back_end().sleep(delay)
        status = int(send()[0])
        assert deletion.result()[0] == 200
    return status


@pytest.mark.parametrize("kind", OBJECTS)
def test_update_does_not_undo_a_deletion(server: Agent, kind: str) -> None:
    statuses = set()
    for delay in DELAYS:
        created = call(server, "PUT", f"acl/{kind}", OBJECTS[kind])[1]
        path = f"acl/{kind}/{created.get('AccessorID') or created['ID']}"
        statuses.add(send_during_deletion(server, path, delay, partial(call, server, "PUT", path, OBJECTS[kind])))
        assert call(server, "GET", path)[0] in (403, 404), f"an update after {delay} s has created it again"
    assert 409 in statuses


def test_login_creates_no_token_of_a_deleted_method(server: Agent) -> None:
    log_in = partial(call, server, "POST", "acl/login", {"AuthMethod": "ci", "BearerToken": SIGNER.sign()}, "")
    for delay in DELAYS:
        assert call(server, "PUT", "acl/auth-method", METHOD)[0] == 200
        assert call(server, "PUT", "acl/binding-rule", RULE)[0] == 200
        assert log_in()[0] == 200
        send_during_deletion(server, "acl/auth-method/ci", delay, log_in)
        assert call(server, "GET", "acl/tokens?authmethod=ci") == (200, [])
