"""Long run of a protected cluster under mixed activity, which fails if a resource keeps growing."""
