"""The record of a retired client agent: an ACL policy without rules, named after the node ID.

Gossip needs no token, so without a record the leader would register the agent's node again whenever it starts. A policy needs no
new format, only `acl:write` can change it, and the usual commands list and delete it. The record stops an agent that starts with
its old data directory. It does not stop an attacker, who can choose another ID.
"""


def name_retirement_policy(node_id: str) -> str:
    """Return the name of the policy whose existence keeps this node ID out of the catalog."""
    return f"retired-node-{node_id.lower()}"
