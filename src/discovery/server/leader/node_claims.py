"""Decides whether gossip may change a node of the catalog.

The leader registers each gossip member as a node, with the member's address. Anyone with the gossip key can copy the name and ID
of another member. If the leader believed such a member, it would send the traffic for the node's services to the forger.

A member *claims* the node that has its name, in any letter case, and the node that has its ID. A claim proves nothing. A
registration does, because it needs a token with `node:write`. So the rule depends on who has written the node:

| node | written by | a member may claim it |
|---|---|---|
| external | a caller of the catalog API; it has no check `serfHealth` | never |
| registered | its agent, which adds the metadata `AGENT_META_KEY` | only at the registered address and letter case |
| unregistered | only the leader, because its agent has no token for it | at any address, or such an agent could not move |
| of a server that replies in Raft | its agent or the leader | only at the address of these replies |

An agent that restarts at a new address therefore moves its node itself:

1. Gossip reports the new address. The leader rejects the claim, and checks it again each second.
2. The agent finds its old address in the catalog, and registers the node with its token. Consul's agents do that too.
3. The member now has the registered address, so the leader accepts the claim.

A forger without the token never gets past step 1. A forged member at the registered address can at most remove the node or change
its health, which a false report that the member has left can do anyway.

It would not be enough to protect only the nodes of live members, because a false report can make any member count as failed.
"""

from collections.abc import Callable, Iterable

from discovery.base.identifiers import Address, ServerId, fold, normalize_host, split_host_port
from discovery.model.agentless import has_agent
from discovery.model.records import SERF_CHECK_ID, Node, is_registered_by_agent
from discovery.model.server_members import ALIVE, Member, id_of, parse_server
from discovery.state.store import StateStore


class NodeClaims:
    """Decides whether a gossip member may change the catalog nodes that have its name or ID.

    `find_members` returns the members with a name, in any letter case.
    `find_replying` returns the address at which a server replies in Raft, or None.
    """

    def __init__(
        self, find_members: Callable[[str], Iterable[Member]], find_replying: Callable[[ServerId], Address | None]
    ) -> None:
        self._find_members = find_members
        self._find_replying = find_replying

    def find_refused(self, store: StateStore, member: Member) -> Node | None:
        """Return a node that registering this member would change or remove although the member has no right to it, or None."""
        catalog = store.catalog
        claimed = (catalog.find_node(member.name), catalog.nodes.find_by_id(id_of(member)) if id_of(member) else None)
        return next((node for node in claimed if node is not None and not self._may_claim(store, member, node)), None)

    def has_agent(self, store: StateStore, node: Node) -> bool:
        """Return whether a node belongs to an agent, and is not an external one."""
        return has_agent(node, filter(None, [store.catalog.find_check(node.node, SERF_CHECK_ID)]))

    def _may_claim(self, store: StateStore, member: Member, node: Node) -> bool:
        if not self.has_agent(store, node) or (not id_of(member) and (node.id or node.node != member.name)):
            return False
        if (address := self._find_replying(ServerId(node.id))) is not None:
            server = parse_server(member)
            host, port = split_host_port(address)
            if server is None or (server.id, server.host, server.port) != (node.id, normalize_host(host), port):
                return False
        is_registered = is_registered_by_agent(node.meta)
        if address is None and is_registered and not _matches_registration(member, node):
            return False
        if node.node == member.name:
            return True
        owner = next((each for each in self._find_members(node.node) if each.name == node.node and each.status == ALIVE), None)
        # After a quick restart under a new name, gossip lists the old name as alive for a few more seconds.
        return owner is None or (not is_registered and _locate(owner) == _locate(member))


def _matches_registration(member: Member, node: Node) -> bool:
    """Return whether a member matches the node that an agent has registered, so that accepting it redirects no services."""
    if node.node != member.name and fold(node.node) == fold(member.name) and node.id.lower() in ("", id_of(member)):
        # The node would keep its services, and a token for the new spelling could then move it.
        return False
    # If a caller of the catalog API changes only the address, the agent does not notice, and the leader has to restore it.
    return member.address in map(normalize_host, (node.address, (node.tagged_addresses or {}).get("lan", "")))


def _locate(member: Member) -> tuple[str, str, int]:
    return id_of(member), member.address, member.port
