"""Every RPC method with one of Consul's names: from a real Consul client to our server, and from our client to a real server.

The steps are requests to the client's HTTP API, in order. `<name>` stands for the ID that an earlier step has returned.
"""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.acl.settings import AccessOptions
from discovery.features.mesh.ca.certificates import create_intermediate_request, create_key
from discovery.server.execution.consul_clients import create_translations
from discovery.transport.connection_types import RPC
from discovery.wire import consul_forms, go_msgpack, msgpack_rpc
from tests.framework.agents import Agent
from tests.framework.consul import IS_OLD, OWN_NAMES, ConsulAgent
from tests.framework.installed_programs import needs
from tests.framework.schema import METHODS
from tests.unit.transport.rpc.helpers import RawConnection, open_pool

from .pairs import AUTH_METHOD, INTENTION, LOGIN, ROOT, SECRET, Step, create_pair, entry, fill_in, run_pairs, run_step

TIME: Final = r'"20\d\d-[^"]+"'


NODE: Final = {"Node": "n1", "Address": "192.0.2.1"}
CHECK: Final = {"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "db", "Definition": {"Interval": "7s"}}
PERMISSION: Final = {"Action": "allow", "HTTP": {"PathPrefix": "/a"}}
SIDECAR: Final = {"SidecarService": {"Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 9}]}}}
AUTHORIZE: Final = {"Target": "db", "ClientCertURI": "spiffe://a.consul/ns/default/dc/dc1/svc/web"}
CA_SETTINGS: Final = {"Provider": "consul", "Config": {"LeafCertTTL": "50h", "IntermediateCertTTL": "8760h"}}
AUTOPILOT: Final = {"LastContactThreshold": "9s", "MaxTrailingLogs": 250}
STEPS: Final = (
    Step("Status.Leader", "GET status/leader", ":8300"),
    Step("Status.Peers", "GET status/peers", ":8300"),
    Step("Catalog.Register", "PUT catalog/register", "true", {**NODE, "Service": {"Service": "db", "Port": 5}, "Check": CHECK}),
    Step("Catalog.ListDatacenters", "GET catalog/datacenters", "dc1"),
    Step("Catalog.ListNodes", "GET catalog/nodes", "192.0.2.1"),
    Step("Catalog.ListServices", "GET catalog/services", '"db"'),
    Step("Catalog.ServiceNodes", "GET catalog/service/db", '"ServicePort":5'),
    Step("Catalog.NodeServices", "GET catalog/node/n1", '"Port":5'),
    Step("Catalog.NodeServiceList", "GET catalog/node-services/n1", '"Port":5'),
    Step("Health.ChecksInState", "GET health/state/passing", '"Interval":"7s"'),
    Step("Health.NodeChecks", "GET health/node/n1", '"CheckID":"c"'),
    Step("Health.ServiceChecks", "GET health/checks/db", '"CheckID":"c"'),
    Step("Health.ServiceNodes", "GET health/service/db", '"Port":5.*"CheckID":"c"'),
    Step("Internal.NodeInfo", "GET internal/ui/node/n1", '"Port":5'),
    Step("Internal.NodeDump", "GET internal/ui/nodes", '"Port":5'),
    Step("Internal.EventFire", "PUT event/fire/e", '"Name":"e"', b"x"),
    Step("Coordinate.ListDatacenters", "GET coordinate/datacenters", '"Datacenter":"dc1"'),
    Step("Coordinate.Update", "PUT coordinate/update", "", {"Node": "n1", "Coord": {"Vec": [0.5] * 8, "Error": 1, "Height": 1}}),
    Step("KVS.Apply", "PUT kv/a/b?flags=3", "true", b"\xff"),
    Step("KVS.Get", "GET kv/a/b", '"Value":"/w=="'),
    Step("KVS.List", "GET kv/a?recurse", '"Flags":3'),
    Step("KVS.ListKeys", "GET kv/?keys&separator=/", r'\["a/"\]'),
    Step("Txn.Apply", "PUT txn", '"Key":"t"', [{"KV": {"Verb": "set", "Key": "t", "Value": "eA=="}}]),
    Step("Txn.Read", "PUT txn", '"Value":"eA=="', [{"KV": {"Verb": "get", "Key": "t"}}]),
    Step("Session.Apply", "PUT session/create", "ID", {"Node": "n1", "TTL": "600s", "NodeChecks": ["c"]}, "session"),
    Step("Session.Get", "GET session/info/<session>", '"LockDelay":15000000000'),
    Step("Session.List", "GET session/list", "<session>"),
    Step("Session.NodeSessions", "GET session/node/n1", "<session>"),
    Step("Session.Renew", "PUT session/renew/<session>", '"TTL":"600s"'),
    Step("PreparedQuery.Apply", "POST query", "ID", {"Name": "q", "Service": {"Service": "db"}}, "query"),
    Step("PreparedQuery.Get", "GET query/<query>", '"Service":"db"'),
    Step("PreparedQuery.List", "GET query", "<query>"),
    Step("PreparedQuery.Execute", "GET query/q/execute", '"Port":5'),
    Step("PreparedQuery.Explain", "GET query/q/explain", "<query>"),
    entry("proxy-defaults", "global", Config={"protocol": "http", "zero": 0, "nested": {"ConnectTimeout": "1s"}}),
    entry("service-defaults", "web", Protocol="http2", MeshGateway={"Mode": "local"}),
    entry("service-resolver", "db", ConnectTimeout="7s", Subsets={"a": {}, "b": {"OnlyPassing": True}}),
    entry("service-splitter", "db", Splits=[{"Weight": 33.3, "ServiceSubset": "a"}, {"Weight": 66.7, "ServiceSubset": "b"}]),
    entry("service-router", "db", Routes=[{"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"RequestTimeout": "3s"}}]),
    entry("ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": "db"}]}]),
    entry("terminating-gateway", "out", Services=[{"Name": "*", "SNI": "s", "CAFile": "f"}]),
    Step("ConfigEntry.Apply", "PUT config?cas=1", "false", {"Kind": "service-defaults", "Name": "web"}),
    Step("ConfigEntry.Get", "GET config/proxy-defaults/global", '(?=.*"zero":0).*"nested":{"ConnectTimeout":"1s"}'),
    Step("ConfigEntry.Get", "GET config/service-resolver/db", '"ConnectTimeout":"7s".*"a":{}'),
    Step("ConfigEntry.Get", "GET config/service-router/db", '"RequestTimeout":"3s"'),
    Step("ConfigEntry.Get", "GET config/service-defaults/none", "not found", status=404),
    Step("ConfigEntry.List", "GET config/proxy-defaults", '"protocol":"http"'),
    Step("ConfigEntry.List", "GET config/service-splitter", '"Weight":33.3,'),
    Step(
        "DiscoveryChain.Get", "GET discovery-chain/db", '(?=.*"ConnectTimeout":"7s")(?=.*"Weight":33.3,).*"RequestTimeout":"3s"'
    ),
    Step("Catalog.GatewayServices", "GET catalog/gateway-services/in", '"Service":{"Name":"db"}.*"Port":80'),
    Step("Catalog.GatewayServices", "GET catalog/gateway-services/out", '"Name":"db".*"SNI":"s","FromWildcard":true'),
    Step("Internal.GatewayServiceDump", "GET internal/ui/gateway-services-nodes/in", '"Name":"db"'),
    Step("", "PUT agent/service/register", "", {"Name": "web", "Port": 80, "Connect": SIDECAR}),
    Step("ConfigEntry.ResolveServiceConfig", "GET agent/service/web-sidecar-proxy", '"protocol":"http2".*"protocol":"http"'),
    entry("service-defaults", "web", Protocol="grpc"),
    Step("ConfigEntry.ResolveServiceConfig", "GET agent/service/web-sidecar-proxy", '"protocol":"grpc"'),
    Step("ConfigEntry.Delete", "DELETE config/service-router/db"),
    Step("ConfigEntry.List", "GET config/service-router", r"^(\[\]|null)$"),
    Step("Intention.Apply", "POST connect/intentions", "ID", INTENTION, "intention"),
    Step("Intention.Apply", "PUT connect/intentions/<intention>", "", {**INTENTION, "Description": "d"}),
    Step("Intention.Get", "GET connect/intentions/<intention>", f'(?=.*"CreatedAt":{TIME}).*"d".*"Meta":{{"a":""}}'),
    Step("Intention.List", "GET connect/intentions", f'"UpdatedAt":{TIME}'),
    Step("Intention.Match", "GET connect/intentions/match?by=destination&name=db", f'"CreatedAt":{TIME}'),
    Step("Intention.Match", "POST agent/connect/authorize", '"Authorized":false.*<intention>', AUTHORIZE),
    Step("Intention.Check", "GET connect/intentions/check?source=web&destination=db", '"Allowed":false'),
    Step("Intention.Apply", "DELETE connect/intentions/<intention>", "true"),
    Step("ConnectCA.Roots", "GET connect/ca/roots", f'"NotAfter":{TIME}'),
    Step("ConnectCA.Sign", "GET agent/connect/ca/leaf/web", f'"ValidBefore":{TIME}'),
    Step("ConnectCA.ConfigurationSet", "PUT connect/ca/configuration", "", CA_SETTINGS),
    Step("ConnectCA.ConfigurationGet", "GET connect/ca/configuration", '"LeafCertTTL":"50h'),
    Step("Operator.RaftGetConfiguration", "GET operator/raft/configuration", '"Node":"server"'),
    Step("Operator.RaftRemovePeerByID", "DELETE operator/raft/peer?id=x", '"x" was not found', status=0),
    Step("Operator.RaftRemovePeerByAddress", "DELETE operator/raft/peer?address=x:1", '"x:1" was not found', status=0),
    Step("Operator.AutopilotSetConfiguration", "PUT operator/autopilot/configuration", "true", AUTOPILOT),
    Step("Operator.AutopilotSetConfiguration", "PUT operator/autopilot/configuration?cas=1", "false", {"MinQuorum": 1}),
    Step("Operator.AutopilotGetConfiguration", "GET operator/autopilot/configuration", '"LastContactThreshold":"9s"'),
    Step(
        "Operator.ServerHealth",
        "GET operator/autopilot/health",
        f'"SerfStatus":"alive".*"LastContact":"0s".*"StableSince":{TIME}',
    ),
    Step("ACL.BootstrapTokens", "PUT acl/bootstrap", "no longer allowed", status=403),
    Step("ACL.ReplicationStatus", "GET acl/replication", '"Enabled":false'),
    Step("ACL.PolicySet", "PUT acl/policy", "ID", {"Name": "p", "Rules": 'agent_prefix "" { policy = "read" }'}, "policy"),
    Step("ACL.PolicyRead", "GET acl/policy/<policy>", "agent_prefix"),
    Step("ACL.PolicyList", "GET acl/policies", "<policy>"),
    Step("ACL.RoleSet", "PUT acl/role", "ID", {"Name": "r", "Policies": [{"Name": "p"}]}, "role"),
    Step("ACL.RoleRead", "GET acl/role/<role>", "<policy>"),
    Step("ACL.RoleList", "GET acl/roles", "<role>"),
    Step("ACL.TokenSet", "PUT acl/token", TIME, {"SecretID": SECRET, "Roles": [{"Name": "r"}], "ExpirationTTL": "1h"}, "token"),
    Step("ACL.TokenRead", "GET acl/token/<token>?expanded", f'"ExpirationTime":{TIME}'),
    Step("ACL.TokenList", "GET acl/tokens", "<token>"),
    Step("ACL.TokenClone", "PUT acl/token/<token>/clone", "<role>", {"Description": "d"}, "clone"),
    Step("ACL.TokenDelete", "DELETE acl/token/<clone>", "true"),
    Step("ACL.PolicyResolve ACL.RoleResolve", f"GET agent/self?token={SECRET}", '"NodeName":"client"'),
    Step("ACL.Authorize", "POST internal/acl/authorize", '"Allow":true', [{"Resource": "operator", "Access": "read"}]),
    Step("ACL.AuthMethodSet", "PUT acl/auth-method", "ES256", AUTH_METHOD),
    Step("ACL.AuthMethodRead", "GET acl/auth-method/m", '(?=.*"MaxTokenTTL":"5m0s").*BEGIN PUBLIC KEY'),
    Step("ACL.AuthMethodList", "GET acl/auth-methods", '"Name":"m"'),
    Step("ACL.BindingRuleSet", "PUT acl/binding-rule", "ID", {"AuthMethod": "m", "BindType": "role", "BindName": "r"}, "rule"),
    Step("ACL.BindingRuleRead", "GET acl/binding-rule/<rule>", '"BindName":"r"'),
    Step("ACL.BindingRuleList", "GET acl/binding-rules", "<rule>"),
    Step("ACL.Login", "POST acl/login", "<role>", LOGIN, "login"),
    Step("ACL.Logout", "POST acl/logout?token=<login-secret>"),
    Step("ACL.BindingRuleDelete", "DELETE acl/binding-rule/<rule>", "true"),
    Step("ACL.AuthMethodDelete", "DELETE acl/auth-method/m", "true"),
    Step("Internal.ServiceDump", "GET internal/ui/services", '"Name":"db"'),
    Step("Coordinate.ListNodes", "GET coordinate/nodes", r'"Vec":\[0.5,'),
    Step("Coordinate.Node", "GET coordinate/node/n1", r'"Vec":\[0.5,'),
)
OLD_STEPS: Final = (
    Step("ACL.Apply", "PUT acl/create", "ID", {"Name": "old", "Type": "client"}, "legacy"),
    Step("ACL.Get", "GET acl/info/<legacy>", '"Name":"old"'),
    Step("ACL.List", "GET acl/list", "<legacy>"),
)
"""Steps for Consul 1.8.7, whose methods later releases have removed."""
NEWER_STEPS: Final = (
    Step("Operator.AutopilotState", "GET operator/autopilot/state", '"Name":"server"'),
    Step("Operator.Usage", "GET operator/usage", '"BillableServiceInstances":2'),
    Step("Operator.TransferLeader", "POST operator/raft/transfer-leader", "(?i)cannot find peer|voter", status=0),
    Step("", "PUT config", "true", {"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}}),
    Step("", "GET config/mesh/mesh", '"MeshDestinationsOnly":true'),
    Step("", "DELETE config/mesh/mesh"),
    Step("", "PUT connect/intentions/exact?source=a&destination=db", "true", {"Permissions": [PERMISSION]}),
    Step("", "GET connect/intentions/exact?source=a&destination=db", '"PathPrefix":"/a"'),
    Step("", "GET config/service-intentions/db", '"PathPrefix":"/a"'),
    Step("", "DELETE connect/intentions/exact?source=a&destination=db", "true"),
)
"""Steps that Consul 1.8.7 lacks.

`test_hand_built_messages.py` and `tests/unit/server/test_consul_grpc.py` have their messages too.
"""
LAST_STEPS: Final = (
    Step("ACL.RoleDelete", "DELETE acl/role/<role>", "true"),
    Step("ACL.PolicyDelete", "DELETE acl/policy/<policy>", "true"),
    Step("Catalog.Deregister", "PUT catalog/deregister", "true", NODE),
    Step("", "GET catalog/node/n1", "^null$"),
)
OUR_CLIENT_STEPS: Final = (
    Step("", "GET acl/token/<token>?expanded", '"ExpandedPolicies":.*agent_prefix'),
    Step("", "GET acl/tokens?servicename=none", r"^\[\]$"),
    Step(
        "", "POST operator/raft/transfer-leader", "needs a newer release of Consul" if IS_OLD else "cannot find peer", status=500
    ),
    Step("", "GET config/mesh/mesh", "not found", status=404),
    Step("", "GET config/jwt-provider", r"^\[\]$"),
    Step("", "DELETE config/service-defaults/web?cas=1", "false"),
    Step("", "GET config/service-defaults/web", "grpc"),
)
DIRECT_CALLS: Final[dict[str, tuple[dict[str, Any], str]]] = {
    "Status.Ping": ({}, ""),
    "Internal.KeyringOperation": ({"Operation": "list", "LocalOnly": True}, "pUqJ"),
    "Status.RaftStats": ({}, "LastTerm"),
    "ACL.TokenBatchRead": ({"AccessorIDs": ["<token>"]}, "<role>"),
    "ACL.PolicyBatchRead": ({"PolicyIDs": ["<policy>"]}, "agent_prefix"),
    "ACL.RoleBatchRead": ({"RoleIDs": ["<role>"]}, "<policy>"),
    "PreparedQuery.ExecuteRemote": ({"Query": {"Service": {"Service": "db"}}}, "192.0.2.1"),
    "ConnectCA.SignIntermediate": ({"CSR": "<csr>"}, "BEGIN CERTIFICATE"),
    "Catalog.ServiceList": ({}, "Name.db"),
    "ConfigEntry.ListAll": ({}, "^.{1,3}\x06.ingress-gateway"),
    "ConfigEntry.ResolveServiceConfig": ({"Name": "web", "UpstreamServiceNames": []}, "protocol.grpc"),
}
"""Request and pattern of the encoded reply, for methods that only servers and proxies call. Both servers get the same."""


def test_every_method_with_a_name_of_consul_has_a_case() -> None:
    translated = create_translations(METHODS, datacenter="dc1", access=AccessOptions(), node_name="n")
    steps = (*STEPS, *OLD_STEPS, *NEWER_STEPS, *LAST_STEPS)
    covered = {name for step in steps for name in step.methods.split()} | DIRECT_CALLS.keys()
    assert {name for name in (*METHODS, *translated) if not OWN_NAMES.match(name)} == covered


async def call_directly(server: Agent, ids: dict[str, str]) -> None:
    address = f"{server.address}:8300"
    async with RawConnection.open(address, bytes([RPC])) as connection, open_pool() as pool:
        for name, (fields, expected) in DIRECT_CALLS.items():
            request = {"Datacenter": "dc1", "Token": ROOT, **json.loads(fill_in(json.dumps(fields), ids))}
            connection.write(msgpack_rpc.encode_request(1, name, go_msgpack.encode(request)))
            header, body = await connection.receive_reply()
            assert not header.error, name
            replies = [body]
            if method := METHODS.get(name):
                replies.append(
                    go_msgpack.encode(await pool.call(address, method, consul_forms.to_record(request, method.request_type)))
                )
            for reply in replies:
                assert re.search(fill_in(expected, ids).encode(), reply, re.DOTALL), (name, reply)


@pytest.fixture(params=[(Agent, ConsulAgent), (ConsulAgent, Agent)], ids=["consul_client", "consul_server"])
def agents(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Agent, Agent]]:
    with run_pairs(pair := create_pair(tmp_path, *request.param)):
        yield pair


@needs("consul")
def test_methods_work_between_the_programs(agents: tuple[Agent, Agent]) -> None:
    server, client = agents
    domain = client.http("GET", "/v1/connect/ca/roots")["TrustDomain"]
    ids = {"csr": json.dumps(create_intermediate_request(create_key("ec", 256), domain))[1:-1]}
    for step in (*STEPS, *(OLD_STEPS if IS_OLD else NEWER_STEPS), *(OUR_CLIENT_STEPS if isinstance(server, ConsulAgent) else ())):
        run_step(client, step, ids)
    asyncio.run(call_directly(server, ids))
    settings = client.http("GET", "/v1/operator/autopilot/configuration") | {"MinQuorum": 1}
    assert client.http("PUT", f"/v1/operator/autopilot/configuration?cas={settings['ModifyIndex']}", settings) is True
    assert client.http("GET", "/v1/operator/autopilot/configuration") | {"ModifyIndex": settings["ModifyIndex"]} == settings
    for step in LAST_STEPS:
        run_step(client, step, ids)
