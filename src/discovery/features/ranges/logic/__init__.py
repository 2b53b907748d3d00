"""Decisions of ranges, without sockets, clocks or tasks. The simulation runs the same code as the agents."""
