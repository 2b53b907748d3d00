"""Simulation of a Raft cluster in one thread and from one seed: real Raft cores, simulated network, disks, clocks and crashes."""
