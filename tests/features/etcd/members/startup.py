"""Members that start from etcd's configuration file or command line."""

import shlex
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from discovery.config.load import LoadedConfig, load
from discovery.features import FEATURES
from discovery.features.etcd.commands import create_sources
from discovery.features.etcd.rpc import install
from discovery.features.etcd.rpc.backend import ServerBackend
from tests.framework.agents import Agent
from tests.framework.server_rig import Node
from tests.framework.waiting import TIMEOUT_SECONDS, until


def wait_until_ready(member: Agent) -> None:
    url = f"http://{member.address}:2381/readyz"
    until(lambda: urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS).read(), f"readiness, see {member.log_file}", 120)


def wait_for_log(member: Agent, text: str, start: int = 0) -> None:
    until(lambda: text in member.log()[start:], f"{text!r} in {member.log_file}", 120)


def load_command(line: str = "", **environment: str) -> LoadedConfig:
    return load(FEATURES, create_sources(shlex.split(line), environment))


class Link(Agent):
    """Agent that a link named `etcd` starts."""

    def __init__(self, directory: Path, name: str, *flags: str, address: str | None = None) -> None:
        super().__init__(directory, name, *flags, address=address)
        link = directory / "etcd"
        if not link.is_symlink():
            link.symlink_to(Path(sys.executable).with_name("discovery"))
        self.program = [str(link)]

    def command(self) -> list[str]:
        return [*self.program, f"--name={self.name}", f"--data-dir={self.data_dir}", *self.flags]


class Member(Agent):
    """Agent with no other configuration than `text`."""

    def __init__(self, directory: Path, name: str, text: str, address: str) -> None:
        (directory / f"{name}.yml").write_text(text)
        super().__init__(directory, name, "-etcd-config", str(directory / f"{name}.yml"), address=address)

    def command(self) -> list[str]:
        return [*self.program, "agent", *self.flags]

    def wait_for_leader(self) -> None:
        """Ask from the host of the member, because its HTTP API listens only on the loopback address."""
        command = [*self.prefix, "curl", "-s", "--noproxy", "*", "127.0.0.1:8500/v1/status/leader"]
        until(lambda: b":2380" in subprocess.run(command, capture_output=True).stdout, f"a leader, see {self.log_file}", 60)

    def wait_for_log(self, text: str) -> None:
        until(lambda: text in self.log(), f"{text!r} in {self.log_file}", 60)


@contextmanager
def run_members(members: Sequence[Agent]) -> Iterator[None]:
    with ExitStack() as cleanup:
        for member in members:
            cleanup.callback(member.start().kill)
        yield


async def backend_of(node: Node) -> ServerBackend:
    backend: ServerBackend = await node.server.context.load_feature(install)
    await backend.barrier()
    return backend
