"""Lookup of the proxy that `-sidecar-for` selects."""

from discovery.api_client.client import Client
from discovery.base.identifiers import fold
from discovery.cli.client import error_context
from discovery.cli.errors import CommandError


def find_sidecar_id(client: Client, service_id: str) -> str:
    """Return the ID of the only proxy for a service of the agent. Raise `CommandError` with Consul's texts."""
    with error_context(f"Failed looking up sidecar proxy info for {service_id}"):
        services = client.get("/v1/agent/services").json()
    ids: list[str] = sorted(
        service["ID"]
        for service in services.values()
        if service.get("Kind") == "connect-proxy" and fold(service["Proxy"].get("DestinationServiceID", "")) == fold(service_id)
    )
    # Until the service was registered, the owner of any other service could register a proxy with its ID.
    name = next((fold(service["Service"]) for service in services.values() if fold(service["ID"]) == fold(service_id)), None)
    own = [key for key in ids if name in (None, fold(services[key]["Proxy"].get("DestinationServiceName", "")))]
    if ids and not own:
        raise CommandError(
            f"No sidecar proxy registered for {service_id}\n"
            f"    The DestinationServiceName of {', '.join(ids)} is another service. Correct it, or use -proxy-id."
        )
    ids = own
    if not ids:
        raise CommandError(
            f"No sidecar proxy registered for {service_id}\n"
            "    Register the service with `connect { sidecar_service {} }`, and use a token that can read the sidecar."
        )
    if len(ids) > 1:
        raise CommandError(
            f"More than one sidecar proxy registered for {service_id}.\n"
            f"    Start proxy with -proxy-id and one of the following IDs: {', '.join(ids)}"
        )
    return ids[0]
