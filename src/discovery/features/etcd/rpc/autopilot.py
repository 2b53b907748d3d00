"""Rules that keep autopilot from changing what the clients of etcd's API have decided about the members."""

from discovery.features.etcd.state.backend import Backend
from discovery.model.identifiers import ServerId
from discovery.server.context import ServerContext
from discovery.server.leader.autopilot import AutopilotHooks


def create_hooks(server: ServerContext, backend: Backend) -> AutopilotHooks:
    """Return the rules. They follow from the replicated state, so they also hold at a leader on which the API is off."""

    def is_api_offered() -> bool:
        return server.agent_options.etcd.enabled or any(map(backend.find_published, backend.roster.members))

    def may_promote(server_id: ServerId) -> bool:
        member = backend.roster.find_by_server(server_id)
        return member is None or not (member.awaits_promotion or backend.roster.is_removed(server_id))

    def was_added(server_id: ServerId) -> bool:
        member = backend.roster.find_by_server(server_id)
        return member is not None and member.announcement is not None and not server.identities.enabled

    return AutopilotHooks(
        keeps_dead_servers=is_api_offered,
        # Gossip needs no cluster id, so it must not do what the port refuses.
        keeps_votes=lambda: server.find_restriction() is not None,
        may_promote=may_promote,
        skips_stabilization=was_added,
    )
