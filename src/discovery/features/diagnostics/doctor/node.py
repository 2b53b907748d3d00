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
        yield Finding(Level.SKIPPED, "The token may not read this node in the catalog.", "It needs node:read.")
    else:
        yield confirm_error(lambda: _read_node(target))


def _read_node(target: Target) -> Finding:
    config = target.description["Config"]
    member = parse_member(target.description["Member"])
    name = config["NodeName"]
    node = decode_reply(target.client.get(f"/v1/catalog/node/{name}"), NodeServices).node
    if not node:
        action = "Check that the agent has joined the servers. The log of the leader says why it does not register the node."
        return Finding(Level.ERROR, f"The catalog has no node {name}, so none of its services is found.", action, is_symptom=True)
    if node.id not in ("", config["NodeID"]):
        text = f"In the catalog, the name {name} belongs to another node, with the ID {node.id} at {node.address}."
        action = f'Change node_name. If that node will not return, run "discovery force-leave {name}"; that loses its services.'
        return Finding(Level.ERROR, text, action)
    checks = decode_reply(target.client.get(f"/v1/health/node/{name}"), list[HealthCheck])
    critical = [check.check_id for check in checks if check.status == CRITICAL and not check.service_id]
    address = join_host_port(member.addr, member.port)
    action = f"Open port {member.port} for incoming TCP and UDP in the firewall of this machine, and check advertise_addr."
    if SERF_CHECK_ID in critical:
        text = f"The servers list {name} as failed although it runs, so its services are not in DNS."
        text += f" Probably the other agents cannot reach its gossip port, {address}."
        return Finding(Level.ERROR, text, action, is_symptom=True)
    if _receives_no_udp(target):
        text = (
            f"No member's reply over UDP reaches the gossip port {address}, so the servers may repeatedly list {name} as failed."
        )
        return Finding(Level.ERROR, text, action, is_symptom=True)
    if critical:
        text = f"The services of {name} are not in DNS, because checks of the node are critical: {format_names(critical)}."
        action = 'Repair what they check. "discovery maint -disable" ends a maintenance.'
        return Finding(Level.WARNING, text, action, is_failure=True)
    return Finding(Level.OK, f"The servers list {name} as healthy.")


def _receives_no_udp(target: Target) -> bool:
    """Ask the agent, because an unreachable node counts as alive for some seconds after each of its own connections."""
    has_peers = sum(member.status == "alive" for member in target.members) > 1
    return has_peers and int(target.description["Stats"]["serf_lan"].get("probes_without_udp", 0)) >= _MIN_PROBES_WITHOUT_UDP
