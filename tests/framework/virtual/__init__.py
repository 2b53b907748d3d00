"""The back end that runs whole agents in one process, with a virtual clock, network and disk."""
