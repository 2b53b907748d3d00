"""HTTP endpoints of the mesh."""
