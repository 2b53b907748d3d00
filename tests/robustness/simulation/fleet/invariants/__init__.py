"""Models and rules that the answers and states of a fleet must satisfy."""
