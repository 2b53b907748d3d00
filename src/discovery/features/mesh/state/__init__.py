"""Tables of the mesh. Pure."""
