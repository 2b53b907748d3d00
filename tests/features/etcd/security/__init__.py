"""Authentication and the protection of ports."""
