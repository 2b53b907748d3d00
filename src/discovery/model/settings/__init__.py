"""Configuration types for the packages that cannot import `config`."""
