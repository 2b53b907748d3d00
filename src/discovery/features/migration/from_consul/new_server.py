"""The new server that replaces one of Consul, with the files of that agent."""

import asyncio
import os
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.api_client.replies import decode_reply
from discovery.base.identifiers import get_host, join_host_port
from discovery.config.load import INHERITED_DEFAULTS
from discovery.config.options import LAN_KEYRING
from discovery.daemon.agent_tokens import FILE_NAME as TOKENS_FILE
from discovery.features.migration.takeover.new_server import NewServer, delete_path
from discovery.features.migration.takeover.server_process import LOADED_LINE, Overrides
from discovery.local.persist import RegistrationStore
from discovery.local.states import CheckStates
from discovery.model.records import HealthCheck
from discovery.storage.files import restrict_to_owner

from .client import format_gossip_address
from .plan import Plan

_AGENT_FILES: Final = ("services", "checks", LAN_KEYRING, "serf/remote.keyring", TOKENS_FILE)
"""Parts of Consul's data directory that have the same format in ours."""


class ConsulReplacement(NewServer):
    """New server for Consul. It uses `temporary_port` only if Consul occupies its ports.

    `defaults` are lines of HCL that it keeps for later starts. `copies_ca`: Consul's data has a CA.
    """

    def __init__(
        self,
        plan: Plan,
        arguments: Sequence[str],
        socket_path: Path,
        temporary_port: int,
        defaults: Sequence[str],
        *,
        copies_ca: bool,
    ) -> None:
        super().__init__(plan.options, arguments, socket_path, plan.consul.client.endpoint.token)
        self._plan = plan
        self._temporary_port = temporary_port
        self._defaults = defaults
        self._copies_ca = copies_ca

    def start(self) -> None:
        """Start the server in a gossip pool without Consul."""
        plan = self._plan
        temporary_port = self._temporary_port
        self._create_data_dir()
        if self._defaults:
            lines = (
                "# Defaults of the replaced Consul server. The configuration overrides them.",
                *self._defaults,
            )
            with (self._data_dir / INHERITED_DEFAULTS).open("w") as file:
                print(*lines, sep="\n", file=file, flush=True)
                os.fsync(file.fileno())
        self._spawn()
        if plan.replaced is None:
            self._run(plan.list_safe_joins())
            return
        self._spawn()
        self._copy_agent_files()
        self.wait_until(lambda: self._read_log().count(LOADED_LINE) == len(self._processes), "the new server to start")
        self._run([join_host_port(get_host(server.address), temporary_port + 1) for server in plan.servers], temporary_port)

    def is_serving(self) -> bool:
        """Return whether the server has a leader and has applied its log, which contains the operator's token."""
        return self.has_leader() and bool(self.client.get("/v1/agent/self"))

    def wait_for_snapshot(self) -> None:
        """Wait until the server on temporary ports has saved its current state. The others do so at the same time."""

        def read_index(name: str) -> int:
            return int(self.client.describe_agent()["Stats"]["raft"][name])

        applied = read_index("applied_index")
        self.wait_until(lambda: read_index("last_snapshot_index") >= applied, "a snapshot of the new server")

    def adopt_registrations(self) -> None:
        """Copy the services and checks of the stopped Consul server, with their results from the catalog.

        Checks without a stored result start as critical, which would end the sessions that depend on them.
        """
        self._copy_agent_files()
        response = self.client.get(f"/v1/health/node/{self._plan.options.node_name}", {"stale": True})
        asyncio.run(self._store_results(decode_reply(response, list[HealthCheck])))

    async def _store_results(self, checks: list[HealthCheck]) -> None:
        store = RegistrationStore(self._data_dir)
        states = CheckStates(store, time.time)
        for check in checks:
            if check.type not in ("", "ttl"):
                states.save(HealthCheck(check_id=check.check_id, service_id=check.service_id), check.status, check.output)
        states.save_heartbeat()
        await store.close()

    def move_to_configured_ports(self) -> None:
        """Restart the server on the ports that Consul has released. The servers learn their new addresses by gossip."""
        self._kill_running()
        (self._data_dir / "serf" / "local.snapshot").unlink(missing_ok=True)
        others = {server.node for server in self._plan.servers if server is not self._plan.replaced}
        self._run([format_gossip_address(member) for member in self._plan.members if member.name in others])

    def _run(self, joins: Sequence[str], temporary_port: int = 0) -> None:
        overrides = Overrides(
            socket_path=self.client.endpoint.socket_path,
            joins=tuple(joins),
            size=self._plan.size,
            node_id=self._plan.replaced.id if self._plan.replaced else "",
            temporary_port=temporary_port,
            copies_ca=self._copies_ca,
        )
        self._release(overrides)

    def _copy_agent_files(self) -> None:
        for name in _AGENT_FILES:
            source = self._plan.consul_data_dir / name
            target = self._data_dir / name
            delete_path(target)
            target.parent.mkdir(mode=0o700, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.tmp"))
            elif source.exists():
                shutil.copy(source, target)
            restrict_to_owner(target)
