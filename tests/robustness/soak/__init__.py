"""Long run of a fleet under faults, which fails if applications get wrong answers or a resource keeps growing."""
