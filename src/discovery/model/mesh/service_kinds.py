"""Values of a service's `Kind`. A typical service has an empty kind."""

from typing import Final

CONNECT_PROXY: Final = "connect-proxy"
INGRESS_GATEWAY: Final = "ingress-gateway"
TERMINATING_GATEWAY: Final = "terminating-gateway"
API_GATEWAY: Final = "api-gateway"
GATEWAYS: Final = ("mesh-gateway", TERMINATING_GATEWAY, INGRESS_GATEWAY, API_GATEWAY)
