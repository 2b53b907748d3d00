"""`/v1/internal/acl/decisions`."""

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.acl.permissions import Access, Permission
from discovery.http.options import HttpOptions
from discovery.model.acl import AccessDecisions, NeededPermission
from discovery.model.rpc import methods
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.identities import FakeIdentities


async def test_client_agent_adds_its_own_decisions_to_those_of_the_servers() -> None:
    identities = FakeIdentities()
    identities.own_decisions = DecisionLog(lambda: 5.0)
    identities.own_decisions.add_refusal("a", Permission("agent", Access.READ, "n1"))
    identities.own_decisions.add_need(ANONYMOUS_ACCESSOR, Permission("agent", Access.READ, "n1"))
    api = ApiHarness(HttpOptions(), identities=identities)
    api.delegate.replies[methods.INTERNAL_ACCESS_DECISIONS] = AccessDecisions(needed=[NeededPermission("key", "read", "a")])
    await api.start()
    try:
        reply = (await api.get("/v1/internal/acl/decisions")).json()
    finally:
        await api.stop()
    refusal = {"Resource": "agent", "Access": "read", "Name": "n1", "AccessorID": "a", "Count": 1, "Time": 5}
    assert reply["Refused"] == [refusal]
    assert [item["Resource"] for item in reply["Needed"]] == ["agent", "key"]
