"""Check of what the servers know about the agent's node. The agent's own list of members always shows it as alive."""

from typing import Final

from discovery.api_client.members import parse_member
from discovery.api_client.replies import decode_reply
from discovery.base.identifiers import join_host_port
from discovery.model.records import CRITICAL, SERF_CHECK_ID, HealthCheck
from discovery.model.rpc.requests import NodeServices

from .findings import Finding, Findings, Level, confirm_error, format_names
from .target import Target

_MIN_PROBES_WITHOUT_UDP: Final = 5


def check_node(target: Target) -> Findings:
    if not target.description:
        return
    if not target.has_leader():
        yield Finding(Level.SKIPPED, "Without a leader, the servers' view of this node may be out of date.")
    elif not target.may_read_node():
        yield Finding(Level.SKIPPED, "The token cannot read this node in the catalog.", "It needs node:read.")
    else:
        yield confirm_error(lambda: _read_node(target))


def _read_node(target: Target) -> Finding:
    config = target.description["Config"]
    member = parse_member(target.description["Member"])
    name = config["NodeName"]
    node = decode_reply(target.client.get(f"/v1/catalog/node/{name}"), NodeServices).node
    if not node:
        action = "Check that the agent has joined the servers. The leader's log shows why the node is not registered."
        return Finding(
            Level.ERROR, f"The catalog has no node {name}, so its services cannot be discovered.", action, is_symptom=True
        )
    if node.id not in ("", config["NodeID"]):
        text = f"In the catalog, the name {name} belongs to another node, with the ID {node.id} at {node.address}."
        action = (
            f'Change node_name. If that node is gone for good, run "discovery force-leave {name}", which removes its services.'
        )
        return Finding(Level.ERROR, text, action)
    checks = decode_reply(target.client.get(f"/v1/health/node/{name}"), list[HealthCheck])
    critical = [check.check_id for check in checks if check.status == CRITICAL and not check.service_id]
    address = join_host_port(member.addr, member.port)
    action = f"Open port {member.port} for incoming TCP and UDP in this machine's firewall, and check advertise_addr."
    if SERF_CHECK_ID in critical:
        text = f"The servers list {name} as failed although it is running, so its services are not in DNS."
        text += f" The other agents probably cannot reach its gossip port, {address}."
        return Finding(Level.ERROR, text, action, is_symptom=True)
    if _receives_no_udp(target):
        text = f"No UDP replies reach the gossip port {address}, so the servers may repeatedly list {name} as failed."
        return Finding(Level.ERROR, text, action, is_symptom=True)
    if critical:
        text = f"The services of {name} are not in DNS, because node checks are critical: {format_names(critical)}."
        action = 'Fix the node or the checks. "discovery maint -disable" ends maintenance mode.'
        return Finding(Level.WARNING, text, action, is_failure=True)
    return Finding(Level.OK, f"The servers list {name} as healthy.")


def _receives_no_udp(target: Target) -> bool:
    """Ask the agent, because an unreachable node counts as alive for some seconds after each of its own connections."""
    has_peers = sum(member.status == "alive" for member in target.members) > 1
    return has_peers and int(target.description["Stats"]["serf_lan"].get("probes_without_udp", 0)) >= _MIN_PROBES_WITHOUT_UDP
