"""HTTP endpoints of the mesh."""

from typing import Final

from . import config_entries, connect_ca, discovery_chain, intentions, topology, virtual_ips

ROUTES: Final = (
    *config_entries.ROUTES,
    *connect_ca.ROUTES,
    *discovery_chain.ROUTES,
    *intentions.ROUTES,
    *topology.ROUTES,
    *virtual_ips.ROUTES,
)
