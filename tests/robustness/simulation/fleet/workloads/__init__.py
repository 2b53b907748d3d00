"""Parts of the simulation that use one API and check its answers."""
