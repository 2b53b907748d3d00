"""Services and checks of this agent, and their synchronization with the catalog.

`services.py` stores a registration on disk. `diff.py` compares it with the catalog, `order.py` chooses the next update, and
`sync.py` calls `Catalog.Register`. Results of checks (`checks/`) take the same path. If the servers refuse a failure, the syncer
withdraws the instance.

The response to a registration waits up to a second for this write, so that the client finds its change in the catalog. After 100
changes in quick succession, only ten responses a second wait, so that the other changes share their writes.
"""
