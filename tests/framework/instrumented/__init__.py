"""Entry points that run an agent process with a probe or a fault built in."""
