"""Registration and health of nodes and services."""
