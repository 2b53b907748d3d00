"""Decision logic for ranges, free of sockets, clocks and tasks, so that the simulation can run the same code as the agents."""
