"""Reading of the files that etcd writes. All of it blocks, so an agent calls it in a thread.

`bbolt.py` reads the trees of a database file, `database.py` their content, and `conversion.py` makes a snapshot of it.
`directory.py` decides with `wal.py` whether a server may start on the files of etcd. `layout.py` has the constants, which
`api/export/` uses to write such a file.
"""
