"""Parts of the mesh that run on every agent."""
