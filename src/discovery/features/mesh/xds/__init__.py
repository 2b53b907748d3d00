"""The xDS server (API v3, delta variant), which configures Envoy proxies. It needs the packages of the extra `mesh`."""
