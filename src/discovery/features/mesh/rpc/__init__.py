"""RPC endpoints of the mesh, with their access rules."""
