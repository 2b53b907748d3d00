"""Delivery of the changes in this server's etcd store to watchers.

A watcher is either live or lagging. The `Dispatcher` reads each new change once for all live watchers. One lags if it starts
in the past or its client reads too slowly. Its `Subscriber` then reads the history at the client's pace, so nothing is buffered.
"""
