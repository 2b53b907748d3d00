"""Simulation of whole agents in virtual time: generated operations and faults, and a model that checks the answers."""
