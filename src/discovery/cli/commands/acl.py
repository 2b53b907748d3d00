"""`acl`: ACL management."""

from typing import Final

from discovery.cli.action import Group, LazyCommand

ACL: Final = Group(
    "acl",
    "Manages ACL tokens, policies, roles and auth methods",
    {
        "bootstrap": LazyCommand("acl_setup:BOOTSTRAP", "Creates the first management token"),
        "denials": LazyCommand("acl_decisions:DENIALS", "Lists recently denied requests, grouped by missing permission"),
        "init": LazyCommand("acl_setup:INIT", "Creates the first management token and the tokens that all agents need"),
        "policy": LazyCommand("acl_objects:POLICY", "Manages ACL policies"),
        "reset": LazyCommand("acl_setup:RESET", "Creates a new management token if all others are lost"),
        "role": LazyCommand("acl_objects:ROLE", "Manages ACL roles"),
        "set-agent-token": LazyCommand("acl_setup:SET_AGENT_TOKEN", "Sets a token that the agent uses for its own requests"),
        "suggest": LazyCommand("acl_decisions:SUGGEST", "Suggests a policy based on the requests made with a token"),
        "token": LazyCommand("acl_objects:TOKEN", "Manages ACL tokens"),
        "translate-rules": LazyCommand(
            "acl_setup:TRANSLATE_RULES", "Converts legacy (pre-1.4) Consul ACL rules to the current syntax"
        ),
        "why": LazyCommand("acl_decisions:WHY", "Explains whether a token has a permission"),
    },
    examples=("acl init", "acl token list", "acl policy create -name=reader -rules=@reader.hcl", "acl why service:write web"),
)
