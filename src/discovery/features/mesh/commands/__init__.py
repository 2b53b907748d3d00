"""Commands for the mesh."""
