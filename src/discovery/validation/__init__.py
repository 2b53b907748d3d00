"""Rules for what users may write. Agents and the leader apply them before a write reaches the Raft log."""
