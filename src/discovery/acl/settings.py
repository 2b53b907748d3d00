"""ACL settings of one agent, which the daemon passes to its server, HTTP, DNS and local parts."""

from typing import Final

import msgspec

from .authorizer import Authorizer

REGISTRATION_TOKEN: Final = "the token of the registration"
"""Text with which messages name a token that came with a service or check, and not from a setting."""


class TokenSlots(msgspec.Struct):
    """Tokens that an agent uses itself. They can change at any time, so read them for each request."""

    default: str = ""
    """Token for client requests that have no token of their own."""
    agent: str = ""
    agent_recovery: str = ""
    """Secret for an operator on this agent, which also works while no server can be reached."""
    replication: str = ""
    config_file_service_registration: str = ""
    dns: str = ""
    history: str = ""

    @property
    def node_token(self) -> str:
        """Token for the agent's own requests: its node, its coordinate, and removals from the catalog."""
        return self.agent or self.default

    @property
    def file_token(self) -> str:
        """Token for services and checks from configuration files that do not name one."""
        return self.config_file_service_registration or self.default

    @property
    def dns_token(self) -> str:
        return self.dns or self.default

    @property
    def history_token(self) -> str:
        """Token with which a client agent reads the changes that it records in its history."""
        return self.history or self.node_token

    def name_setting(self, token: str, slot: str) -> str:
        """Return the configuration key from which a request has its `token`, for a message. Never return the token.

        `slot` is the field that such a request tries before `default`. If the request had no token, that is the key to set.
        """
        for each in (slot, "default"):
            if getattr(self, each) == token:
                return f"acl.tokens.{each}" + ("" if token else " (not set)")
        return REGISTRATION_TOKEN


class AccessOptions(msgspec.Struct, frozen=True, kw_only=True):
    """ACL options. Times are seconds.

    The primary datacenter owns policies, roles and global tokens. The others replicate policies and roles, and with
    `replicate_tokens` also global tokens.
    """

    enabled: bool = False
    allow_by_default: bool = True
    """Whether a request is allowed if its token has no rule that matches."""
    default_intention_policy: str = ""
    """Decision for mesh connections that match no intention: `allow` or `deny`. It applies even if ACLs are disabled.

    If it is empty, the default policy of the ACLs decides, again even if ACLs are disabled.
    """
    report_only: bool = False
    """Whether requests without permission are allowed and recorded."""
    down_policy: str = "extend-cache"
    """What an agent does with a token that it cannot check, because no server or no primary datacenter responds."""
    cache_ttl: float = 30.0
    """Time after which a client agent or a secondary datacenter asks again for the permissions of a token."""
    requires_key_list: bool = False
    """Whether recursive reads of keys need the access `list`."""
    initial_management: str = ""
    """Secret of a management token that the leader creates, unless it was revoked."""
    initial_tokens: dict[str, str] = {}
    """Secrets of the standard tokens that the leader creates in a new cluster.

    The keys are those of `INITIAL_POLICIES`, such as `agent`. No token is created for an empty secret.
    """
    primary_datacenter: str = ""
    """Name of the primary datacenter. If it is empty, this agent's datacenter is the primary."""
    replicate_tokens: bool = False
    tokens: TokenSlots = msgspec.field(default_factory=TokenSlots)

    @property
    def is_open(self) -> bool:
        """Whether a request without a token may do more than the policies of the anonymous token grant."""
        return not self.enabled or self.allow_by_default or self.report_only or bool(self.tokens.default)

    @property
    def default_policy(self) -> str:
        return "allow" if self.allow_by_default else "deny"

    @property
    def denies_in_outage(self) -> bool:
        """Whether the agent rejects a cached token that is older than `cache_ttl` if no server can confirm it."""
        return self.down_policy == "deny" and not self.report_only

    def connects_by_default(self, authorizer: Authorizer, *, is_denied_by_servers: bool) -> bool:
        """Return whether a connection between services is allowed if no intention matches.

        `authorizer` belongs to the caller's token. It cannot decide alone, because it allows everything while ACLs are disabled,
        and during an outage with the down policy `allow`. Neither case may open the mesh. `is_denied_by_servers` says that the
        servers deny by default, which applies even if this agent does not have that setting.
        """
        if self.default_intention_policy:
            return self.default_intention_policy == "allow"
        is_open = self.allow_by_default or (self.enabled and self.report_only)
        return is_open and authorizer.connects_by_default and not is_denied_by_servers
