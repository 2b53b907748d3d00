"""The new server that replaces a member of etcd."""

from collections.abc import Sequence
from pathlib import Path

from discovery.base.identifiers import join_host_port
from discovery.cli.errors import CommandError
from discovery.features.etcd.agent import INCOMPLETE_MARKER
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.roster import derive_id
from discovery.features.migration.takeover.new_server import NewServer
from discovery.features.migration.takeover.polling import probe, resolve
from discovery.features.migration.takeover.report import print_detail
from discovery.features.migration.takeover.server_process import Overrides
from discovery.storage.files import atomic_write, fsync_dir

from .agent import SOCKET_NAME
from .plan import Plan, parse_tcp_urls


class EtcdReplacement(NewServer):
    """Client of `agent.py`. The server is not restarted, so the pause of the clients includes no load and no election."""

    def __init__(self, plan: Plan, arguments: Sequence[str], socket_path: Path) -> None:
        super().__init__(plan.options, arguments, socket_path)
        self._plan = plan
        endpoint = self.client.endpoint._replace(socket_path=str(socket_path.with_name(SOCKET_NAME)))
        self._importer = self.client._replace(endpoint=endpoint)

    def start(self) -> None:
        plan = self._plan
        self._create_data_dir()
        self._spawn()
        atomic_write(self._data_dir / INCOMPLETE_MARKER, b"")
        overrides = Overrides(
            socket_path=self.client.endpoint.socket_path,
            joins=tuple(plan.list_joins()),
            size=0 if plan.replaced and plan.replaced.is_learner else plan.voters,
            temporary_port=plan.own_temporary_port,
            imports_etcd=True,
        )
        self._release(overrides)

    def adopt_members(self) -> None:
        """Give this server the id of its member, and announce the learners, which join as such only after that."""
        plan = self._plan
        if plan.replaced is None:
            return
        for learner in (member for member in plan.members if member.is_learner):
            url = learner.peer_url._replace(port=plan.find_raft_port(learner))
            announcement = o.Announcement(learner.id, (str(url),), tuple(resolve(url.host, url.port)), is_learner=True)
            self.write(o.AddMember(announcement), tolerated=errors.MEMBER_EXISTS)
        own = plan.replaced
        node_id = self.client.describe_agent()["Config"]["NodeID"]
        url = own.peer_url if plan.own_temporary_port else own.peer_url._replace(port=plan.find_raft_port(own))
        texts = own.listed_peer_urls if url == own.peer_url else (str(url),)
        self.write(o.UpdateMember(own.id, texts, tuple(resolve(url.host, url.port)), own.is_learner, derive_id(node_id)))

    def write(self, operation: o.Operation, tolerated: o.Failure | None = None) -> None:
        """Apply an operation that may be repeated. Raises `CommandError`."""
        request = o.encode(o.Request(operation, caller=o.SERVER))

        def attempt() -> bool:
            (result,) = o.decode_results(self._importer.put("/write", request).body)
            if isinstance(result, o.Failure) and result != tolerated:
                raise CommandError(f"the new cluster has rejected the copy: {result.text}")
            return True

        self.wait_until(attempt, "the new cluster to store the copy")

    def read_size(self) -> int:
        """Return the bytes that count towards the quota."""
        return int(self._importer.get("/size").json())

    def serve_clients(self) -> None:
        """Open etcd's URLs. Call this when the server has the final state."""
        (self._data_dir / INCOMPLETE_MARKER).unlink()
        fsync_dir(self._data_dir)
        etcd = self._plan.options.etcd
        addresses = [
            join_host_port(url.host, url.port) for url in parse_tcp_urls(etcd.listen_client_urls + etcd.listen_metrics_urls)
        ]
        if taken := [address for address in addresses if not probe(address)]:
            print_detail(
                f"{taken[0]} is in use. If etcd runs again, NOW STOP it so that nothing restarts it. It takes no writes."
            )
        self.wait_until(lambda: all(map(probe, taken)), "the ports of etcd to be free")
        self.wait_until(lambda: self._importer.put("/serve"), "the new server to open its ports")
