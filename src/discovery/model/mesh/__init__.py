"""Types of the service mesh that the core needs for registrations and catalog reads."""
