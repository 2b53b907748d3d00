"""Messages and statuses of the servers' gRPC methods."""

from collections.abc import Iterator

import pytest

from discovery.wire.grpc import Status
from discovery.wire.protobuf import Message, encode_map, encode_struct
from tests.cluster.agents import Agent, run_agent
from tests.features.login.providers import Signer
from tests.features.login.sso import ACL, ROOT

from .client import BOOTSTRAP, FEATURES, LOGIN, LOGOUT, WATCH_SERVERS, call, list_addresses, look_up

SIGNER = Signer()


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("dataplane"), "dev", "-dev", "-grpc-port=8502", ACL) as agent:
        config = {"JWTValidationPubKeys": [SIGNER.pem], "ClaimMappings": {"user": "user"}}
        agent.http("PUT", f"/v1/acl/auth-method?token={ROOT}", {"Name": "pods", "Type": "jwt", "Config": config})
        rule = {"AuthMethod": "pods", "Selector": "value.user == web", "BindType": "service", "BindName": "web"}
        agent.http("PUT", f"/v1/acl/binding-rule?token={ROOT}", rule)
        proxy = {"Kind": "connect-proxy", "Service": "web-sidecar-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "web"}}
        for service in (proxy, {"Service": "web"}):
            agent.http("PUT", f"/v1/catalog/register?token={ROOT}", {"Node": "pods", "Address": "10.0.0.1", "Service": service})
        agent.http("PUT", f"/v1/config?token={ROOT}", {"Kind": "proxy-defaults", "Name": "global", "Config": {"a": "b"}})
        yield agent


def test_calls_of_a_dataplane_from_login_to_logout(agent: Agent) -> None:
    login = call(agent, LOGIN, {1: "pods", 2: SIGNER.sign(user="web"), 3: encode_map({"pod": "a"})})
    secret = Message(login.messages[0].get_bytes(1)).get_text(2)
    features = map(Message, call(agent, FEATURES, token=secret).messages[0].get_repeated(1))
    assert [(each.get_integer(1), each.get_integer(2)) for each in features] == [(1, 1), (3, 1)]
    assert list_addresses(call(agent, WATCH_SERVERS, token=secret).messages[0]) == [agent.address]
    (params,) = call(agent, BOOTSTRAP, {2: "pods", 3: "web-sidecar-proxy"}, secret).messages
    assert [params.get_text(number) for number in (2, 3, 4, 5, 8, 10)] == ["web", "default", "default", "dc1", "pods", "web"]
    assert params.get_bytes(6) == encode_struct({"a": "b"})
    assert [str(each.rdata) for each in look_up(agent, "web.service.consul", secret).rr] == ["10.0.0.1"]
    assert call(agent, LOGOUT, {1: secret}).status is Status.OK
    assert call(agent, FEATURES, token=secret).status is Status.UNAUTHENTICATED
