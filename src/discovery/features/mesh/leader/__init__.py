"""Tasks of the leader for the mesh."""
