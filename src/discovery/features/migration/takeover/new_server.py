"""The new server on this machine: its process and its data directory."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.cli.client import Client
from discovery.cli.endpoint import Endpoint
from discovery.cli.errors import CommandError
from discovery.config.load import INHERITED_DEFAULTS
from discovery.config.warnings import LAN_KEYRING
from discovery.daemon.agent_tokens import FILE_NAME as TOKENS_FILE
from discovery.local.persist import RegistrationStore
from discovery.local.states import CheckStates
from discovery.model.identifiers import join_host_port
from discovery.model.records import HealthCheck
from discovery.storage.files import restrict_to_owner

from .consul import find_host, format_gossip_address
from .plan import Plan
from .polling import TIMEOUT_SECONDS, wait_until
from .server_process import LOADED_LINE, Overrides

_AGENT_FILES: Final = ("services", "checks", LAN_KEYRING, "serf/remote.keyring", TOKENS_FILE)
"""Parts of Consul's data directory that have the same format in ours."""
_SHOWN_LOG_LINES: Final = 10


class NewServer:
    """Server that runs in the background, with the flags `arguments` of `agent`. `client` reaches it at `socket_path`.

    `defaults` are lines of HCL that it keeps for later starts. `copies_authority`: Consul's data has a certificate authority.
    """

    def __init__(
        self, plan: Plan, arguments: Sequence[str], socket_path: Path, defaults: Sequence[str], *, copies_authority: bool
    ) -> None:
        self._defaults = defaults
        self._copies_authority = copies_authority
        self._plan = plan
        self._arguments = arguments
        self._data_dir = Path(plan.options.data_dir)
        self.log_file = self._data_dir / "agent.log"
        self.client = Client(
            Endpoint(socket_path=str(socket_path), authority="new-server", token=plan.consul.client.endpoint.token),
            timeout_seconds=TIMEOUT_SECONDS,
        )
        self._processes: list[subprocess.Popen[bytes]] = []
        """The running server, then the process that waits to replace it on Consul's ports."""

    @property
    def pid(self) -> int:
        return self._processes[0].pid

    def start(self, temporary_port: int) -> None:
        """Start the server in a gossip pool without Consul. It uses `temporary_port` only if Consul occupies its ports."""
        plan = self._plan
        self._data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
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
        self._run([join_host_port(find_host(server), temporary_port + 1) for server in plan.servers], temporary_port)

    def wait_until(self, is_done: Callable[[], object], what: str, *, needs_operator: bool = False) -> None:
        """Wait like `polling.wait_until`, but fail if the server ends."""

        def check() -> object:
            if any(process.poll() is not None for process in self._processes):
                raise CommandError("\n".join(("the new server has ended:", *self._read_log().splitlines()[-_SHOWN_LOG_LINES:])))
            return is_done()

        wait_until(check, what, needs_operator=needs_operator)

    def has_leader(self) -> bool:
        return bool(self.client.get("/v1/status/leader").json())

    def is_serving(self) -> bool:
        """Return whether the server has a leader and has applied its log, which contains the operator's token."""
        return self.has_leader() and bool(self.client.get("/v1/agent/self"))

    def list_peers(self) -> list[str]:
        """Return the Raft addresses of all new servers."""
        return sorted(self.client.get("/v1/status/peers").json() or ())

    def wait_for_snapshot(self) -> None:
        """Wait until the server on temporary ports has saved its present state. The others do so at the same time."""

        def read_index(name: str) -> int:
            return int(self.client.get("/v1/agent/self").json()["Stats"]["raft"][name])

        applied = read_index("applied_index")
        self.wait_until(lambda: read_index("last_snapshot_index") >= applied, "a snapshot of the new server")

    def adopt_registrations(self) -> None:
        """Copy the services and checks of the stopped Consul server, with their results from the catalog.

        Checks without a stored result start as critical, which would end the sessions that depend on them.
        """
        self._copy_agent_files()
        states = CheckStates(RegistrationStore(self._data_dir), time.time)
        for check in self.client.get(f"/v1/health/node/{self._plan.options.node_name}", {"stale": True}).json():
            if check["Type"] not in ("", "ttl"):
                states.save(
                    HealthCheck(check_id=check["CheckID"], service_id=check["ServiceID"]), check["Status"], check["Output"]
                )
        states.save_heartbeat()

    def move_to_configured_ports(self) -> None:
        """Restart the server on the ports that Consul has released. The servers learn their new addresses by gossip."""
        _kill(self._processes.pop(0))
        (self._data_dir / "serf" / "local.snapshot").unlink(missing_ok=True)
        others = {server.node for server in self._plan.servers if server is not self._plan.replaced}
        self._run([format_gossip_address(member) for member in self._plan.members if member.name in others])

    def remove(self) -> None:
        """Stop the server, and delete the content of its data directory, which was empty before."""
        if not self._processes:
            return
        while self._processes:
            _kill(self._processes.pop())
        for path in self._data_dir.iterdir():
            if path.name != "lost+found":
                _delete(path)

    def _spawn(self) -> None:
        command = [sys.executable, "-P", "-m", "discovery", "migrate", "run-server", *self._arguments]
        with self.log_file.open("ab") as log:
            self._processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
            )

    def _run(self, joins: Sequence[str], temporary_port: int = 0) -> None:
        overrides = Overrides(
            socket_path=self.client.endpoint.socket_path,
            joins=tuple(joins),
            size=self._plan.size,
            node_id=self._plan.replaced.id if self._plan.replaced else "",
            temporary_port=temporary_port,
            copies_authority=self._copies_authority,
        )
        pipe = self._processes[0].stdin
        assert pipe is not None
        with pipe:
            pipe.write(msgspec.json.encode(overrides))

    def _copy_agent_files(self) -> None:
        for name in _AGENT_FILES:
            source, target = self._plan.consul_data_dir / name, self._data_dir / name
            _delete(target)
            target.parent.mkdir(mode=0o700, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.tmp"))
            elif source.exists():
                shutil.copy(source, target)
            restrict_to_owner(target)

    def _read_log(self) -> str:
        return self.log_file.read_text(errors="replace")


def _kill(process: subprocess.Popen[bytes]) -> None:
    """End a server at once. All that it has acknowledged is on disk, and it must not leave the cluster."""
    with process:
        process.kill()


def _delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
