"""Parts of the simulation with several datacenters or peered clusters."""
