"""Detection of Consul's data directories and of Consul's servers.

Our servers cannot read Consul's Raft log, because its format differs. They cannot form a cluster with Consul's servers either,
because the Raft protocol differs.
"""

import logging
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from discovery.base.errors import DiscoveryError, is_unknown_method
from discovery.base.identifiers import Address
from discovery.model.server_members import ALIVE, Member, ServerMember, parse_server
from discovery.tasks import BackgroundTasks
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .errors import StartFailed, opening

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

_ADVICE: Final = 'To move the cluster, run "discovery migrate consul", see docs/start/migrate-from-consul.md'
_FOUND: Final = "found a Consul server in this datacenter, but Consul and discovery servers cannot form one cluster"
_BOLT_FILES: Final = ("raft/raft.db", "raft/wal/wal-meta.db")
"""BoltDB files of Consul's log stores `boltdb` and `wal`."""
_BOLT_MAGIC: Final = (0xED0CDAED).to_bytes(4, sys.byteorder)
_BOLT_MAGIC_OFFSET: Final = 16
_MAX_PROBES: Final = 8
"""Maximum number of servers that are probed at the same time. Forged gossip can announce any number of servers."""


def refuse_consul_data_dir(data_dir: Path) -> None:
    """Raise `StartFailed` if a Consul server has written its log to `data_dir`. Change nothing there."""
    with opening(f"data_dir {data_dir}"):
        found = [name for name in _BOLT_FILES if _is_bolt_file(data_dir / name)]
    if found:
        raise StartFailed(
            f"data_dir {data_dir} belongs to a Consul server ({found[0]} has Consul's format) and was left unchanged. "
            f"A discovery server needs its own data_dir. {_ADVICE}"
        )


def _is_bolt_file(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        file.seek(_BOLT_MAGIC_OFFSET)
        return file.read(len(_BOLT_MAGIC)) == _BOLT_MAGIC


class ConsulServerDetector:
    """Detector of running Consul servers in the LAN pool, with which our servers cannot form a cluster.

    Gossip may be outdated or forged, so `probe` checks each suspect by calling a method that Consul does not have. If it finds a
    Consul server and this server has no cluster yet, `leave` is called. A server that has a cluster only logs a warning, so that
    no remote host can stop it.
    """

    def __init__(
        self,
        *,
        probe: Callable[[Address], Awaitable[None]],
        has_cluster: Callable[[], bool],
        leave: Callable[[], object],
    ) -> None:
        self._probe = probe
        self._has_cluster = has_cluster
        self._leave = leave
        self._tasks = BackgroundTasks()
        self._probed_addresses: set[Address] = set()

    def on_member_changed(self, member: Member) -> None:
        server = parse_server(member)
        # Only our servers have the tag for the CA.
        if server is None or server.status != ALIVE or server.connect_ca:
            return
        if server.rpc_address not in self._probed_addresses and len(self._probed_addresses) < _MAX_PROBES:
            self._probed_addresses.add(server.rpc_address)
            self._tasks.spawn(self._check(server))

    async def stop(self) -> None:
        await self._tasks.cancel_all()

    async def _check(self, server: ServerMember) -> None:
        try:
            await self._probe(server.rpc_address)
        except DiscoveryError as error:
            if is_unknown_method(error):
                self._report(server)
            else:
                _limited_log.log(logging.DEBUG, "server not identified", server=server.name, error=error.text)
        finally:
            self._probed_addresses.remove(server.rpc_address)

    def _report(self, server: ServerMember) -> None:
        if self._has_cluster():
            _limited_log.warning(f"{_FOUND}. {_ADVICE}", server=server.name, address=server.rpc_address)
        else:
            _log.error(f"{_FOUND}; stopping the agent. {_ADVICE}", extra=fields(server=server.name, address=server.rpc_address))
            self._leave()
