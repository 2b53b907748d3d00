"""Discovery chains, which describe where the requests for a service go: their records, compiler and checker. Pure."""
