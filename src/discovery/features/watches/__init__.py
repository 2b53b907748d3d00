"""Watches that the agent runs from its configuration. An agent without watches does not load this package."""
