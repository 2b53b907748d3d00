"""The permissions and examples in the HTTP reference, tried on an agent that denies everything by default.

Each endpoint gets one request. It must succeed with exactly the documented permissions. If one of them is lowered by a level, it
must be denied or return less, as documented. `VARIANTS` does the same for the requests that the notes describe.
"""

import json
import os
import re
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from http.client import HTTPConnection
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from references.endpoints import Endpoint, load_endpoints

from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.waiting import TIMEOUT_SECONDS, until
from tests.unit.server.access.tokens import to_rule

from .http_requests import CREATED, EMPTY, FAILING, NAMES, OBJECTS, REQUESTS, VARIANTS, WEB
from .pages import add_programs_to_path

pytestmark = pytest.mark.processes("other programs")

ROOT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
SETTINGS = f"""
acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" agent = "{ROOT}" }} }}
callers {{ enabled = true }}
history {{ retention = "1h" kv_prefixes = ["app/"] }}
connect {{ enabled = true }}
peering {{ enabled = true }}
ports {{ grpc_tls = 8503 }}
enable_debug = true
encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
"""
ENDPOINTS = load_endpoints([])
LEAVE = "PUT /v1/agent/leave"
STREAMS = ("/stream", "/monitor")


class Response(NamedTuple):
    status: int
    body: bytes
    is_filtered: bool


def send(agent: Agent, token: str, request: str, body: object = None) -> Response:
    method, path = request.split()
    with closing(HTTPConnection(agent.address, HTTP_PORT, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), {"X-Consul-Token": token})
        response = connection.getresponse()
        if path.startswith("/v1/events/stream"):
            # An empty comment follows the past events.
            data = b"".join(takewhile(lambda line: line != b":\n", response))
        else:
            data = b"" if path.endswith(STREAMS) else response.read()
        return Response(response.status, data, "X-Consul-Results-Filtered-By-ACLs" in response.headers)


def manage(agent: Agent, request: str, body: object = None) -> Any:
    response = send(agent, ROOT, request, body)
    assert response.status == 200, (request, response)
    return json.loads(response.body or "null")


@cache
def create_token(agent: Agent, *permissions: str) -> str:
    """Return the secret of a token that has `permissions` for all names."""
    rules = "\n".join(to_rule(each.replace("intentions:", "intention:")) for each in permissions if each != "none")
    policy = manage(agent, "PUT /v1/acl/policy", {"Name": str(uuid.uuid4()), "Rules": rules})
    return str(manage(agent, "PUT /v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"])


def fill_in(agent: Agent, request: str, body: object) -> tuple[str, object]:
    """Replace the placeholders in a request with the names of existing objects, or the IDs of new ones."""
    text = json.dumps([request, body]).replace("{unique}", uuid.uuid4().hex)
    for name in set(re.findall(r"\{(\w+)\}", text)):
        if name in CREATED:
            creation, fields, id_field = CREATED[name]
            value = manage(agent, *fill_in(agent, creation, fields))[id_field]
        else:
            value = NAMES[name]
        text = text.replace(f"{{{name}}}", value)
    request, body = json.loads(text)
    return request, body


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    flags = ("-server", "-bootstrap", f"-hcl={SETTINGS}")
    with run_agent(tmp_path_factory.mktemp("permissions"), NAMES["node"], *flags) as agent:
        for request, body in OBJECTS:
            manage(agent, *fill_in(agent, request, body))
        # Servers write coordinates in batches.
        until(lambda: manage(agent, "GET /v1/coordinate/nodes"), "the node's coordinate")
        yield agent


@pytest.fixture(autouse=True)
def removable_objects(agent: Agent) -> None:
    """Restore the objects that a request may have removed."""
    manage(agent, "PUT /v1/agent/service/register?replace-existing-checks", WEB)
    manage(agent, "PUT /v1/agent/check/pass/service:web")
    manage(agent, "PUT /v1/kv/app/color", "blue")


def check_permissions(agent: Agent, endpoint: Endpoint, request: str, body: object, *, may_fail: bool = False) -> None:
    request, body = fill_in(agent, request, body)
    permissions = f"{endpoint.requires} {endpoint.filters}".split()
    token = create_token(agent, *permissions)

    def send_without(permission: str) -> Response:
        lowered = [permission.replace(":write", ":read")] if permission.endswith(":write") else []
        return send(agent, create_token(agent, *(each for each in permissions if each != permission), *lowered), request, body)

    for permission in set(endpoint.requires.split()) - {"none"}:
        response = send_without(permission)
        is_denied = response.status == 403 or (response.status == 409 and b"Permission denied" in response.body)
        assert is_denied, f"not denied without {permission}: {response}"
    for permission in endpoint.filters.split():

        def is_filtered(permission: str = permission) -> bool:
            response = send_without(permission)
            assert response.status != 403, f"denied without {permission}"
            return len(response.body) < len(send(agent, token, request, body).body)

        # The history, coordinates and callers are recorded in the background.
        until(is_filtered, f"fewer results without {permission}")
    response = send(agent, token, request, body)
    assert endpoint.note or not response.is_filtered, "results are filtered by a further permission"
    if endpoint.requires == "none":
        assert response.status == send(agent, ROOT, request, body).status
    else:
        assert response.status != 403, response
    assert may_fail or response.status == 200, f"add a valid request to http_requests.py: {response}"


@pytest.mark.parametrize("name", [name for name, endpoint in ENDPOINTS.items() if endpoint.example])
def test_example_works_with_the_documented_permissions(agent: Agent, name: str, tmp_path: Path) -> None:
    endpoint = ENDPOINTS[name]
    until(lambda: manage(agent, "GET /v1/health/service/web?passing"), "web to be in the catalog")
    variables = {
        "PATH": os.environ["PATH"],
        "CONSUL_HTTP_TOKEN": create_token(agent, *f"{endpoint.requires} {endpoint.filters}".split()),
        "SESSION_ID": manage(agent, "PUT /v1/session/create")["ID"],
    }
    command = add_programs_to_path(endpoint.example.replace("curl ", "curl --fail ").replace("localhost", agent.address))
    output = subprocess.check_output(["bash", "-c", command], cwd=tmp_path, env=variables, timeout=TIMEOUT_SECONDS)
    assert output.strip() not in (b"[]", b"{}", b"null", b"false")


@pytest.mark.parametrize(("name", "endpoint", "target", "body"), VARIANTS, ids=[each[2] for each in VARIANTS])
def test_variant_needs_the_permissions_in_the_note(
    agent: Agent, name: str, endpoint: Endpoint, target: str, body: object
) -> None:
    documented = " ".join(ENDPOINTS[name][:3])
    assert [each for each in f"{endpoint.requires} {endpoint.filters}".split() if each not in f"{documented} none"] == []
    check_permissions(agent, endpoint, f"{name.split()[0]} /v1/{target}", body)


# The request to leave comes last, because it stops the agent.
@pytest.mark.parametrize("name", sorted(ENDPOINTS, key=lambda name: name == LEAVE))
def test_endpoint_needs_the_documented_permissions(agent: Agent, name: str) -> None:
    assert ENDPOINTS[name].requires or ENDPOINTS[name].filters, "add its permissions to docs/reference/descriptions/endpoints.yml"
    target, body = REQUESTS.get(name, ("", None))
    request = name + target if target[:1] in ("", "?") else f"{name.split()[0]} {target}"
    endpoint = ENDPOINTS[name]._replace(filters="") if name in EMPTY else ENDPOINTS[name]
    check_permissions(agent, endpoint, request, body, may_fail=name in FAILING)
