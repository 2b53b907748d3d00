"""What each method of the gRPC port answers to each kind of caller, and after its token is deleted.

A method without a row in `ACCESS` fails a test.
"""

from contextlib import ExitStack, closing
from typing import Final

from dnslib import DNSRecord

from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.wire.grpc import Status
from tests.agents.security.cost.grpc_client import GRPC_PORT
from tests.agents.security.cost.streams import METHODS, Port, back_end, port
from tests.features.dataplane import client as dataplane
from tests.features.dataplane.client import OpenCall
from tests.framework.features.mesh.envoy import Mesh

__all__ = ["back_end", "port"]

ACCESS: Final = {
    # No token, a token without permissions, the identity of `web`, and a deleted token.
    XDS_PATH: "PERMISSION_DENIED PERMISSION_DENIED open UNAUTHENTICATED",
    # A rejected client would drop the instances that it has, so its stream stays open. It receives no others.
    PROXYLESS_PATH: "open open open open",
    "/grpc.health.v1.Health/Check": "OK OK OK OK",
    "/grpc.health.v1.Health/Watch": "open open open open",
    dataplane.LOGIN: "INVALID_ARGUMENT INVALID_ARGUMENT INVALID_ARGUMENT INVALID_ARGUMENT",
    dataplane.LOGOUT: "INVALID_ARGUMENT PERMISSION_DENIED PERMISSION_DENIED OK",
    dataplane.FEATURES: "UNAUTHENTICATED OK OK UNAUTHENTICATED",
    dataplane.BOOTSTRAP: "NOT_FOUND NOT_FOUND OK UNAUTHENTICATED",
    dataplane.WATCH_SERVERS: "UNAUTHENTICATED open open UNAUTHENTICATED",
    dataplane.QUERY: "empty empty OK empty",
    # Only the secret of a peering counts. The status for an unknown peering is Consul's.
    EXCHANGE_SECRET_PATH: "PERMISSION_DENIED PERMISSION_DENIED PERMISSION_DENIED PERMISSION_DENIED",
    STREAM_RESOURCES_PATH: "INVALID_ARGUMENT INVALID_ARGUMENT INVALID_ARGUMENT INVALID_ARGUMENT",
}


def describe(path: str, call: OpenCall) -> str:
    status, _, messages = call.read(0)
    if path == dataplane.QUERY and status is Status.OK and not DNSRecord.parse(messages[0].get_bytes(1)).rr:
        return "empty"
    return "open" if status is None else status.name


def test_each_method_answers_each_caller_as_listed(port: Port) -> None:
    def start_calls(token: str) -> dict[str, OpenCall]:
        requests = {path: next(iter(each.examples.values()))(token) for path, each in METHODS.items() if each.port == GRPC_PORT}
        calls = {path: stack.enter_context(closing(OpenCall(port.agent, path, data, token))) for path, data in requests.items()}
        calls[XDS_PATH].read(0.5)
        return calls

    assert {path for router in port.routers for path in router.routes} == set(METHODS)
    mesh = Mesh(port.agent)
    # The call that installs peering would find no leader task for streams yet, and would be told to try again.
    mesh.api("GET", "peerings")
    weak, revoked = (mesh.api("PUT", "acl/token", body) for body in ({}, {"ServiceIdentities": [{"ServiceName": "web"}]}))
    with ExitStack() as stack:
        callers = [start_calls(token) for token in ("", weak["SecretID"], revoked["SecretID"])]
        answers = {path: [describe(path, calls[path]) for calls in callers] for path in callers[0]}
        mesh.api("DELETE", f"acl/token/{revoked['AccessorID']}")
        for path, call in start_calls(revoked["SecretID"]).items():
            answers[path].append(describe(path, call))
        assert {path: " ".join(row) for path, row in answers.items()} == ACCESS
        streams = [path for path, row in answers.items() if row[2] == "open"]
        assert {path: describe(path, callers[2][path]) for path in streams} == {path: answers[path][3] for path in streams}
