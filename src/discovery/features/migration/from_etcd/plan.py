"""Checks before a migration: whether a server with the given configuration can replace a member of etcd."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base.identifiers import join_host_port
from discovery.cli.errors import CommandError
from discovery.config.options import Options
from discovery.features.etcd.agent import INCOMPLETE_MARKER
from discovery.features.etcd.api import messages as m
from discovery.features.etcd.settings.peers import find_gossip_port
from discovery.features.etcd.state.operations import ALARM_NAMES, CORRUPT
from discovery.features.etcd.urls import Url, parse_url
from discovery.features.migration.takeover.configuration import check_http_access
from discovery.features.migration.takeover.old_servers import OldServer
from discovery.features.migration.takeover.polling import probe, resolve

from .client import EtcdClient

_OLDEST_RELEASE: Final = (3, 5)
"""Older ones cannot tell whether their users have changed."""
_FOREIGN_DIRECTORIES: Final = ("member", "lost+found")


class Member(NamedTuple):
    id: int
    name: str
    peer_url: Url
    client_urls: tuple[Url, ...]
    is_learner: bool
    listed_peer_urls: tuple[str, ...] = ()
    """All peer URLs as etcd lists them. Scripts compare their texts."""

    def as_old_server(self) -> OldServer:
        return OldServer(self.name, self.peer_url.host, join_host_port(self.peer_url.host, self.peer_url.port))


class Plan(NamedTuple):
    """Configuration of the new server on this machine, and the cluster that it takes over.

    `replaced` is the member whose peer URL or client URL it gets. None: it has addresses of its own.
    """

    options: Options
    cluster_id: int
    members: Sequence[Member]
    replaced: Member | None
    temporary_port: int

    @property
    def size(self) -> int:
        """Number of the new servers."""
        return len(self.members) if self.replaced else self.options.bootstrap_expect

    @property
    def voters(self) -> int:
        return sum(not member.is_learner for member in self.members) if self.replaced else self.size

    @property
    def own_temporary_port(self) -> int:
        """Port for Raft if etcd occupies the configured one, and otherwise 0."""
        if self.replaced and _includes(self.replaced.peer_url, _find_peer_address(self.options)):
            return self._find_temporary_port(self.replaced)
        return 0

    @property
    def raft_address(self) -> str:
        port = self.own_temporary_port
        return join_host_port(self.options.advertise_addr, port) if port else _find_peer_address(self.options)

    def find_raft_port(self, member: Member) -> int:
        """Return the port that the new server of a member has during the migration, if it is configured like this one."""
        return self._find_temporary_port(member) if self.own_temporary_port else self.options.ports.server

    def _find_temporary_port(self, member: Member) -> int:
        """Return a different port for each member of a host."""
        url = member.peer_url
        return self.temporary_port + sum(
            each.peer_url.host == url.host and each.peer_url.port < url.port for each in self.members
        )

    def list_joins(self) -> list[str]:
        """Return the gossip addresses of the others. `initial-cluster` often omits the members that were added later."""
        joins = [*self.options.start_join, *self.options.retry_join]
        if self.replaced:
            own_port = self.options.ports.serf_lan
            is_derived = own_port == find_gossip_port(self.replaced.peer_url.port)
            urls = (member.peer_url for member in self.members if member != self.replaced)
            joins += (join_host_port(url.host, find_gossip_port(url.port) if is_derived else own_port) for url in urls)
        if self.options.etcd.exchange_gossip_keys and self.own_temporary_port:
            # The exchange of keys derives server ports from these entries. Members of one host have other ports than this one.
            ports = ((member.peer_url.host, self.find_raft_port(member)) for member in self.members)
            joins += (join_host_port(host, find_gossip_port(port)) for host, port in ports if port != self.own_temporary_port)
        return list(dict.fromkeys(joins))


def create_plan(options: Options, etcd: EtcdClient, temporary_port: int) -> Plan:
    """Return the plan. Raises `CommandError` with all problems, and `RequestError`."""
    version = etcd.call(m.StatusRequest(), m.StatusResponse).version
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < _OLDEST_RELEASE:
        raise CommandError(f'etcd has version {version}, expected 3.5 or later. Upgrade it, or use "snapshot restore"')
    # Like a snapshot, this needs the role root.
    etcd.call(m.AuthUserListRequest(), m.AuthUserListResponse)
    listed = etcd.list_members()
    members = read_members(listed)
    replaced = next((member for member in members if _is_replaced_by(member, options)), None)
    plan = Plan(options, listed.header.cluster_id, members, replaced, temporary_port)
    problems = [*_check_server(plan), *_check_data_dir(Path(options.data_dir)), *_check_etcd(plan, etcd)]
    if problems:
        raise CommandError("\n  - ".join(("the new server cannot replace etcd yet:", *problems)))
    return plan


def read_members(listed: m.MemberListResponse) -> list[Member]:
    """Return the members, sorted by id. Raises `CommandError`."""
    try:
        return sorted(
            Member(
                each.ID,
                each.name,
                parse_url(each.peerURLs[0]),
                parse_tcp_urls(each.clientURLs),
                each.isLearner,
                (*each.peerURLs,),
            )
            for each in listed.members
        )
    except ValueError as error:
        raise CommandError(f'a member of etcd has an {error}. Correct it with "etcdctl member update"') from None


def parse_tcp_urls(texts: Iterable[str]) -> tuple[Url, ...]:
    return tuple(parse_url(text) for text in texts if not text.startswith("unix"))


def _find_peer_address(options: Options) -> str:
    return join_host_port(options.advertise_addr, options.etcd.advertise_peer_port or options.ports.server)


def _includes(url: Url, address: str) -> bool:
    return address in resolve(url.host, url.port)


def _is_replaced_by(member: Member, options: Options) -> bool:
    if _includes(member.peer_url, _find_peer_address(options)):
        return True
    # Members on different hosts may all advertise localhost.
    is_here = _includes(member.peer_url, join_host_port(options.advertise_addr, member.peer_url.port))
    return is_here and not set(member.client_urls).isdisjoint(parse_tcp_urls(options.etcd.advertise_client_urls))


def _check_server(plan: Plan) -> Iterator[str]:
    options = plan.options
    yield from check_http_access(options)
    if options.acl.enabled:
        yield "ACLs would reject this command: enable them after the migration."
    if not probe(plan.raft_address):
        yield (
            f'{plan.raft_address} is in use: end the process "migrate run-server" if an earlier run has left it, '
            "or choose another port, such as with -temporary-port."
        )
    has_tls = options.tls.internal_rpc.verify_outgoing
    if plan.replaced and len(plan.members) > 1 and any(member.peer_url.has_tls != has_tls for member in plan.members):
        yield f"The new servers could not connect: give all peer URLs the scheme {'https' if has_tls else 'http'} of this member."
    if plan.replaced is None:
        known = ", ".join(str(member.peer_url) for member in plan.members)
        if not options.bootstrap_expect:
            yield f"{plan.raft_address} is not a peer address of etcd ({known}): use one of them, or set bootstrap_expect."
        elif options.bootstrap_expect > 1 and not plan.list_joins():
            yield "The new servers cannot find each other: pass the address of each with -retry-join."


def _check_data_dir(directory: Path) -> Iterator[str]:
    if surplus := sorted(path.name for path in directory.glob("*") if path.name not in _FOREIGN_DIRECTORIES):
        advice = "delete these, which a killed migration has left" if INCOMPLETE_MARKER in surplus else "move these away"
        yield f"{directory} contains {', '.join(surplus)}, expected only etcd's directory member: {advice}."
    owned = directory / "member"
    if owned.exists() and owned.stat().st_uid != os.geteuid():
        yield f"{owned} belongs to user {owned.stat().st_uid}, who could not open the new files: run this command as that user."


def _check_etcd(plan: Plan, etcd: EtcdClient) -> Iterator[str]:
    for server in map(Member.as_old_server, plan.members):
        if error := probe(server.address):
            yield f"The member {server.name} cannot be reached at {server.address} ({error}): start it or remove it."
    for kind in {alarm.alarm for alarm in etcd.list_alarms()}:
        advice = "unless a killed migration has left it, repair etcd" if kind == CORRUPT else "remove its cause"
        yield f'etcd has the alarm {ALARM_NAMES.get(kind, kind)}: {advice}. Then run "etcdctl alarm disarm".'
