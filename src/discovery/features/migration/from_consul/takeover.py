"""Work of the coordinator: copies Consul's state, and has its servers stopped in an order that loses no acknowledged write.

The leader is stopped last. Without its followers it cannot commit, so that its snapshot is final.
"""

import os
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.api_client.client import Client
from discovery.base.identifiers import get_host
from discovery.cli.errors import CommandError
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.difference import encode_difference
from discovery.features.migration.takeover.old_servers import OldServer, ServerControl, format_servers
from discovery.features.migration.takeover.polling import is_closed
from discovery.features.migration.takeover.temporary_file import store_temporarily
from discovery.model.records import RaftServer
from discovery.wire import archive

from .client import RaftStatus
from .new_server import ConsulReplacement
from .plan import Plan

_FINAL_COPY_SECONDS: Final = 20.0
"""Time for which the final copy is repeated if Consul's state has changed meanwhile."""


class Takeover:
    """Takeover by the cluster of `server`. The operator has accepted the losses of `conversion`."""

    def __init__(self, plan: Plan, server: ConsulReplacement, control: ServerControl, conversion: Conversion) -> None:
        self._plan = plan
        self._server = server
        self._control = control
        self._conversion = conversion

    @property
    def conversion(self) -> Conversion:
        """State of the latest copy."""
        return self._conversion

    def copy_first(self) -> None:
        """Copy the state that the checks have read. The operator's token is valid in the new cluster afterwards."""
        client = self._server.client
        acl = self._plan.options.acl
        if acl.enabled:
            secret = acl.tokens.master or client.with_token("").put("/v1/acl/bootstrap").json()["SecretID"]
            client = client.with_token(secret)
            self._server.wait_until(lambda: client.get("/v1/acl/policies", {"stale": True}), "the management token")
        refuse_ranges(client)
        self._restore(client, self._conversion, self._conversion.encode())
        self._server.wait_until(lambda: self._server.client.get("/v1/agent/self"), "Consul's tokens")

    def rehearse(self) -> float:
        """Copy as after the stop of the followers, and return the seconds that it takes."""
        self._find_roles()
        self._copy_again()
        started = time.monotonic()
        self._copy_again()
        return time.monotonic() - started

    def stop_writes(self) -> None:
        """Have all followers stopped, and copy the final state."""
        # This discards what the operator has written to the new servers to try them.
        self._copy_again(is_complete=True)
        if self._plan.replaced:
            self._server.wait_for_snapshot()
        self._copy_again()
        self._find_roles()
        self._term = self._consul.read_raft_status().last_term
        # Consul continues to work with these followers, so the others can take their time to stop.
        needed = [server for server in self._followers if server.voter][: sum(server.voter for server in self._plan.servers) // 2]
        self._stop([server for server in self._followers if server not in needed], "Consul continues to work.")
        # From here on, every quorum includes the leader. Its log would show the writes of a successor.
        self._consul.client.get("/v1/session/node/none", {"consistent": True})
        self._check_unchanged_leader(self._consul.read_raft_status())
        self._stop(needed, f"Writes are interrupted from then on. Be ready to stop {self._leader.node} next.")
        deadline = time.monotonic() + _FINAL_COPY_SECONDS
        while not self._copy_final_state():
            if time.monotonic() > deadline:
                raise CommandError(
                    "Consul's data continues to change: stop all applications that write, and run the command again"
                )

    def stop_leader(self) -> None:
        self._stop([self._leader], "After that, the migration can no longer be undone.")
        self._check_stopped_followers()

    def undo(self) -> None:
        """Start the stopped Consul servers again, or tell the operator to do so."""
        self._control.start([_describe(server) for server in self._plan.servers if is_closed(server.address)])

    def _find_roles(self) -> None:
        servers = self._plan.consul.list_servers()
        if {(each.id, each.voter) for each in servers} != {(each.id, each.voter) for each in self._plan.servers}:
            raise CommandError("Consul's servers have changed: run the command again when they are stable")
        self._leader = self._plan.consul.find_leader()
        self._followers = [server for server in servers if server.id != self._leader.id]
        self._consul = self._plan.consul.connect_to(self._leader)
        if not self._consul.read_raft_status().is_leader:
            raise CommandError("Consul's leader is changing: run the command again when it is stable")

    def _copy_final_state(self) -> bool:
        """Copy the state, and return whether it is final. A follower may have confirmed an entry just before it stopped."""
        before = self._consul.read_raft_status()
        if not before.has_applied_all:
            return False
        self._copy_again()
        after = self._consul.read_raft_status()
        self._check_unchanged_leader(after)
        self._check_stopped_followers()
        if any(server.voter for server in self._followers) and not after.peers:
            raise CommandError(
                f"Consul's followers have left the cluster, so {self._leader.node} still accepts writes. "
                'Stop them without "consul leave", and with leave_on_terminate = false'
            )
        return after.commit_index == before.commit_index

    def _check_unchanged_leader(self, status: RaftStatus) -> None:
        if status.last_term != self._term:
            raise CommandError("Consul has elected a new leader, so the copy may be incomplete: run the command again")

    def _check_stopped_followers(self) -> None:
        if running := [_describe(server) for server in self._followers if not is_closed(server.address)]:
            raise CommandError(f"Consul runs again on {format_servers(running)}: stop it so that nothing restarts it")

    def _copy_again(self, *, is_complete: bool = False) -> None:
        conversion = self._consul.read_state(self._plan.options, self._conversion)
        if new_losses := conversion.losses.keys() - self._conversion.losses.keys():
            raise CommandError(f"Consul has new data that cannot be taken over: {'; '.join(sorted(new_losses))}")
        chunks = conversion.encode() if is_complete else encode_difference(self._conversion, conversion)
        self._restore(self._server.client, conversion, chunks)

    def _restore(self, client: Client, conversion: Conversion, chunks: Iterable[bytes]) -> None:
        data_dir = self._plan.options.data_dir
        with store_temporarily(chunks, data_dir) as state:
            meta = replace(conversion.meta, size=os.fstat(state.fileno()).st_size)
            with store_temporarily(archive.pack(meta, iter(partial(state.read, 1 << 18), b"")), data_dir) as packed:
                client.put("/v1/snapshot", packed)
        self._conversion = conversion

    def _stop(self, servers: Sequence[RaftServer], consequence: str) -> None:
        self._control.stop(list(map(_describe, servers)), consequence)


def refuse_ranges(client: Client) -> None:
    """Raise `CommandError` if the new servers have ranges. Servers that cannot tell reject the later copies themselves."""
    response = client.get("/v1/operator/range/list", accept=(200, 403, 404, 500))
    if response.status == 200 and response.json()["Prefixes"]:
        raise CommandError('the new servers have ranges, which the migration would replace: remove them with "range delete"')


def _describe(server: RaftServer) -> OldServer:
    return OldServer(server.node, get_host(server.address), server.address)
