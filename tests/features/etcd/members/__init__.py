"""Creation of a cluster, and changes of its members."""
