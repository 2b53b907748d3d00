"""The proof of a release, which `scripts/prove` runs."""
