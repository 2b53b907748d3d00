"""Checks before a migration: whether a server with the given configuration can replace those of Consul."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from discovery.base.identifiers import join_host_port, split_host_port
from discovery.cli.errors import CommandError
from discovery.config.cloud_join import is_cloud_join
from discovery.config.options import Options
from discovery.features.migration.takeover.configuration import check_http_access
from discovery.features.migration.takeover.polling import probe, resolve
from discovery.model.agent import MemberInfo
from discovery.model.records import RaftServer
from discovery.model.server_members import ALIVE

from .client import ConsulAgent, format_gossip_address


class Plan(NamedTuple):
    """Configuration of the new server on this machine, and the cluster that it takes over.

    `replaced` is the Consul server whose address, name and ID it gets. `consul` is then that server. None: it has its own.
    `server` is `consul`, or the leader if that is a client agent, whose settings say nothing about the servers.
    """

    options: Options
    consul: ConsulAgent
    servers: Sequence[RaftServer]
    members: Sequence[MemberInfo]
    replaced: RaftServer | None
    server: ConsulAgent

    @property
    def size(self) -> int:
        """Number of the new servers."""
        return len(self.servers) if self.replaced else self.options.bootstrap_expect

    @property
    def consul_data_dir(self) -> Path:
        return Path(self.consul.config["DataDir"])

    def list_safe_joins(self) -> list[str]:
        """Return the configured addresses to join, without those that may lead to a member of Consul's cluster."""
        taken = {format_gossip_address(member) for member in self.members}
        hosts = [host for host in (*self.options.start_join, *self.options.retry_join) if not is_cloud_join(host)]
        return sorted({address for host in hosts for address in _resolve(host, self.options.ports.serf_lan)} - taken)


def create_plan(options: Options, consul: ConsulAgent) -> Plan:
    """Return the plan. Raises `CommandError` with all problems, and `RequestError`."""
    servers = consul.list_servers()
    own_address = join_host_port(options.advertise_addr, options.ports.server)
    replaced = next((server for server in servers if server.address == own_address), None)
    consul = consul.connect_to(replaced) if replaced else consul
    server = consul if consul.config["ServerMode"] else consul.connect_to(consul.find_leader())
    plan = Plan(options, consul, servers, consul.list_members(), replaced, server)
    identity_problems = _check_same_identity(plan, replaced) if replaced else _check_own_identity(plan)
    problems = [*_check_server(plan), *identity_problems, *_check_protection(plan), *_check_consul(plan)]
    if problems:
        raise CommandError("\n  - ".join(("the new server cannot replace Consul yet:", *problems)))
    return plan


def _check_server(plan: Plan) -> Iterator[str]:
    options = plan.options
    datacenter = plan.consul.config["Datacenter"]
    if not options.server or options.dev_mode:
        yield "The configuration is not that of a server: pass -server, without -dev. Client agents need no migration."
    elif Path(options.data_dir).exists() and any(path.name != "lost+found" for path in Path(options.data_dir).iterdir()):
        yield f"data_dir {options.data_dir} is not empty: pass a new directory with -data-dir. Consul's own must stay as it is."
    yield from check_http_access(options)
    if options.datacenter != datacenter:
        yield f'datacenter is "{options.datacenter}": set it to "{datacenter}", as in Consul.'
    elif options.primary_datacenter != (primary := plan.server.config.get("PrimaryDatacenter") or datacenter):
        yield f'primary_datacenter is "{options.primary_datacenter}": set it to "{primary}", as in Consul.'


def _check_same_identity(plan: Plan, replaced: RaftServer) -> Iterator[str]:
    if plan.options.node_name != replaced.node:
        yield f'node_name is "{plan.options.node_name}": set it to "{replaced.node}", the name of the server with this address.'
    if plan.options.node_id.lower() not in ("", replaced.id):
        yield f"node_id differs from that of {replaced.node}: remove it from the configuration."
    if not (plan.consul_data_dir / "serf").is_dir():
        yield f'Consul\'s data_dir "{plan.consul_data_dir}" is not here: run this command in its working directory.'


def _check_own_identity(plan: Plan) -> Iterator[str]:
    options = plan.options
    for member in plan.members:
        if member.name.lower() == options.node_name.lower() or member.tags.get("id") == options.node_id.lower():
            yield f"The Consul agent {member.name} has the same node_name or node_id: a server with a new address needs new ones."
    if not options.bootstrap_expect:
        yield "bootstrap_expect is not set: set it to the number of the new servers."
    elif options.bootstrap_expect > 1 and not plan.list_safe_joins():
        yield "The new servers cannot find each other: pass the address of each with -retry-join."
    if not plan.consul.is_gossip_encrypted():
        if options.encrypt:
            yield "encrypt is set, but Consul's gossip is not encrypted: remove it until the migration is complete."
    elif plan.consul.list_gossip_keys() != {options.encrypt}:
        yield 'encrypt must be the only key in "consul keyring -list": set it, and remove the other keys from the keyring.'


def _check_protection(plan: Plan) -> Iterator[str]:
    options = plan.options
    config = plan.server.config
    servers = [member for member in plan.members if member.tags.get("role") == "consul" and member.status == ALIVE]
    has_acls = any(server.tags.get("acls", "0") != "0" for server in servers)
    default_policy = config.get("ACLResolverSettings", config).get("ACLDefaultPolicy", options.acl.default_policy)
    if options.acl.enabled != has_acls:
        yield f"acl.enabled differs: set it to {str(has_acls).lower()}, as in Consul."
    elif has_acls and options.acl.default_policy != default_policy:
        yield f'acl.default_policy differs: set it to "{default_policy}", as in Consul.'
    elif (config.get("DefaultIntentionPolicy") or default_policy) == "deny" and (
        options.default_intention_policy or options.acl.default_policy
    ) != "deny":
        yield 'Consul denies connections without an intention: set default_intention_policy = "deny" on all agents.'
    if has_acls and options.primary_datacenter not in ("", options.datacenter):
        yield 'This command cannot move a secondary datacenter with ACLs: use "snapshot save" and "snapshot restore".'
    if any(server.tags.get("use_tls") == "1" for server in servers) and not options.tls.internal_rpc.cert_file:
        yield "Consul's servers use TLS: set ca_file, cert_file and key_file, with a certificate from the same CA."
    if config.get("AutoEncryptAllowTLS") and not options.auto_encrypt.allow_tls:
        yield "Client agents could not renew their certificates: set auto_encrypt.allow_tls to true, as in Consul."


def _check_consul(plan: Plan) -> Iterator[str]:
    for server in plan.servers:
        if error := probe(server.address):
            yield f"The Consul server {server.node} cannot be reached at {server.address} ({error}): start it or remove it."


def _resolve(address: str, default_port: int) -> set[str]:
    """Return all pairs of IP address and port for `host`, `host:port` or `[v6]:port`."""
    with suppress(ValueError):
        if addresses := resolve(*split_host_port(address, default_port)):
            return addresses
    raise CommandError(f"cannot resolve {address}: correct retry_join")
