"""TLS on each port, and the distribution and rotation of certificates."""
