"""Integration of the router (`logic/routing.py`) into an agent, which connects it to the main group and the ranges."""
