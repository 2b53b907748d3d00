"""The agent's membership in the LAN and WAN gossip pools."""
