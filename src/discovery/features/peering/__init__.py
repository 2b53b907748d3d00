"""Cluster peering: two independent clusters share chosen services. Both may run `discovery` or Consul.

The *acceptor* creates a token. The *dialer* exchanges the secret in that token for a stream secret, and its leader then holds one
gRPC stream to the acceptor's leader. On that stream, each side exports the services that its entry `exported-services` names.

Where to find what:

- `schema.py` has the records, log commands and RPC methods. `state/` stores them, with a catalog for each peer.
- `rpc.py`, `http.py` and `commands.py` create, read and delete peerings. `token.py` has the format of the token.
- `agent.py` accepts the connections of peers, with the certificate from `certificate.py`. `transport.py` dials them.
- `leader.py` dials and accepts the streams, and `stream.py` runs one, with `exporter.py` and `importer.py` as its two directions.
  `wire.py` has the messages, `roots.py` the check of a peer's roots, and `status.py` the problems and the rate limits of a peer.
"""

from typing import Final

from discovery.model.feature import Feature, Metric

from . import schema

_LABELS: Final = ("peer_name", "peer_id")
HEALTHY: Final = Metric("peering.healthy", "leader_gauge", "1 if the peering has a stream, else 0", labels=_LABELS)
EXPORTED_SERVICES: Final = Metric("peering.exported_services", "leader_gauge", "Services exported to the peer", labels=_LABELS)
SILENCE: Final = Metric("peering.silence_seconds", "leader_gauge", "Seconds since the peer's last message", labels=_LABELS)

FEATURE: Final = Feature(
    package=__name__,
    requires=("mesh",),
    is_enabled=lambda o: o.server and o.peering.enabled and (o.ports.grpc > 0 or o.ports.grpc_tls > 0),
    paths=("/v1/peering", "/v1/internal/ui/exported-services"),
    metrics=(HEALTHY, EXPORTED_SERVICES, SILENCE),
    cli={
        "peering": "Manages peerings, which let clusters share services",
        "services export": "Shares a service with peered clusters",
    },
    commands=schema.COMMANDS,
    needs_space=schema.needs_space,
    methods=schema.METHODS,
    sections=schema.SECTIONS,
    capabilities=(schema.PEERING,),
)
