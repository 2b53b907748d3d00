"""Cluster peering: two independent clusters share chosen services. Both may run `discovery` or Consul.

The *acceptor* creates a token. The *dialer* exchanges the secret in that token for a stream secret, and its leader then holds one
gRPC stream to the acceptor's leader. On that stream, each side exports the services that its entry `exported-services` names.

Where to find what:

- `schema.py` has the records, log commands and RPC methods. `state.py` stores them, with one catalog for each peer (`imports.py`).
- `rpc.py`, `http.py` and `commands.py` create, read and delete peerings. `token.py` has the format of the token.
"""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    requires=("mesh",),
    commands=schema.COMMANDS,
    needs_space=schema.needs_space,
    methods=schema.METHODS,
    sections=schema.SECTIONS,
    capabilities=(schema.PEERING,),
)
