"""What applications see while the network, a process or the clock fails."""
