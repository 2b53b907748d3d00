"""DNS of running agents, with real resolvers and during outages."""
