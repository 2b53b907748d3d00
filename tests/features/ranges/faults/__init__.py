"""Faults with real processes while ranges split, merge and move. These are commands, not part of the suite."""
