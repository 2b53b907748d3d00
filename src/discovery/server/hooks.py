"""Points at which features extend a server. A feature adds to them, so it cannot disable the hook of another one."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from discovery.config.options import Options
from discovery.model.authors import Author
from discovery.model.records import DirEntry
from discovery.model.rpc.methods import Method
from discovery.model.server_members import Member
from discovery.transport.listener import ChildProcesses


@dataclass(frozen=True)
class FeatureHooks:
    before_key_write: list[Callable[[Iterable[DirEntry]], Awaitable[None]]] = field(default_factory=list)
    """Functions to await before the leader proposes writes of these entries, which can slow writers down."""
    after_mesh_write: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Functions to await before the reply to a write that may need a new virtual IP."""
    before_restore: list[Callable[[Iterator[bytes]], Awaitable[None]]] = field(default_factory=list)
    """Functions that raise `DiscoveryError` to reject a verified backup. They must read its bytes in a thread."""
    on_reload: list[Callable[[Options], None]] = field(default_factory=list)
    """Functions to call with the agent's new configuration."""
    on_member_changed: list[Callable[[Member], None]] = field(default_factory=list)
    """Functions to call when a member of the LAN pool joins, fails, leaves or changes its tags."""
    before_leave: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Functions to await before this server leaves the cluster, while it is still fully working. Each needs its own timeout."""
    child_processes: ChildProcesses = field(default_factory=dict)
    """Registry of the child processes to which this server passes connections from its server port."""
    command_authors: dict[str, Author | None] = field(default_factory=dict)
    """Author of each command that is currently being sent to another node's agent.

    The key is the value that the agent will send as `switched_by` when it syncs the resulting change to the catalog.
    """
    uncertified_endpoints: dict[Method[Any, Any], Callable[[Any], Awaitable[Any]]] = field(default_factory=dict)
    """RPC handlers for agents that have no certificate yet. Each handler checks the token itself.

    A feature that adds one must set `starts_on_server`.
    """
