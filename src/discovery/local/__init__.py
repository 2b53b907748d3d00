"""Services and checks of this agent, and their synchronization with the catalog.

`services.py` stores a registration on disk. `diff.py` compares it with the catalog, `order.py` chooses the next update, and
`anti_entropy.py` calls `Catalog.Register`. Results of checks (`checks/`) take the same path. If the servers reject the update of
a failing check, the agent withdraws (deregisters) the instance, so that it does not stay in the catalog as healthy.

The response to a registration waits up to a second for the catalog write, so that the client finds its change in the catalog.
After 100 changes in quick succession, only ten responses per second wait. The others return at once, so that one sync can push
many changes.
"""
