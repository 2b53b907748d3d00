"""Interface between the agent and its mode.

An agent runs in server mode (`ServerMode`) or in client mode (`ClientMode`). The rest of the agent does not know which one.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

import msgspec

from discovery.acl.resolver import Identities
from discovery.config.options import Options
from discovery.model.rpc.delegate import Delegate, DirectKeys, RequestLimit, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.server_members import Member
from discovery.reads.records import Records

if TYPE_CHECKING:
    from discovery.server.context import ServerContext


class AgentMode(Protocol):
    """Everything that differs between server agents and client agents."""

    @property
    def server(self) -> ServerContext | None:
        """What the server offers to features. None on a client."""

    @property
    def delegate(self) -> Delegate:
        """Delegate that executes the RPC methods which the agent calls for its own purposes."""

    @property
    def client_delegate(self) -> Delegate:
        """Executor of RPC methods for clients of the HTTP interface."""

    async def call_unmetered[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute an RPC method like `delegate`, but bypass a client agent's rate limit and its metrics for RPC calls."""

    async def look_up[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Execute a read like `delegate`, but do not wait for servers that cannot be reached. Raises `DiscoveryError`."""

    @property
    def records(self) -> Records:
        """The agent's copies of the servers' replies, which DNS and HTTP share."""

    async def wait_for_servers(self) -> None:
        """Wait until a client agent knows a server, or a server knows the leader."""

    @property
    def connect_seconds(self) -> float:
        """Time that it takes to connect to the most distant server of the datacenter."""

    @property
    def request_limit(self) -> RequestLimit | None:
        """Rate limit that `client_delegate` applies to requests. None on a client agent."""

    @property
    def direct_keys(self) -> DirectKeys:
        """Faster access to single keys for the clients of the HTTP API."""

    @property
    def identities(self) -> Identities:
        """Resolver of tokens."""

    @property
    def blocking_queries(self) -> int:
        """Number of blocking queries that wait in this agent on behalf of other agents."""

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the sections of `consul info` that depend on the mode."""

    def reconfigure(self, options: Options) -> None:
        """Apply the options that can change while the agent runs."""

    # --- Start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start this mode. The agent calls this before it starts the gossip pools. Raises `StartFailed`."""

    async def stop(self) -> None:
        """Stop all work and close all connections."""

    def announce_restart(self) -> None:
        """Tell the servers that gossip does not reach that this agent restarts."""

    async def prepare_leave(self) -> None:
        """Let features move their work to other agents. Called before the agent leaves the cluster."""

    async def hand_over_leadership(self) -> None:
        """Transfer the leadership to another server, if this agent has it. Called before `stop`."""

    async def drain(self) -> None:
        """Serve requests for a while after the agent has left the gossip pools, so that other agents can switch servers."""

    # --- Gossip events -----------------------------------------------------------------------------------------------

    def find_missing_servers(self) -> str:
        """Describe the servers that this agent has yet to find in the LAN pool. Return an empty text if it has enough."""

    def on_gossip_started(self) -> None: ...
    def on_member_changed(self, member: Member) -> None:
        """Handle a member of the LAN pool that joined, left, failed or changed its tags."""

    def on_member_reaped(self, member: Member) -> None:
        """Handle a member that the LAN pool has removed, because it left or failed long ago."""

    def on_wan_changed(self) -> None:
        """Handle any change of the members of the WAN pool."""
