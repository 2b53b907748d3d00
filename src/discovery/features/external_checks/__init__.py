"""Checks of nodes that have no agent, registered as for consul-esm. The interface is `monitor.ExternalMonitor`."""
