"""Settings with etcd's names, from its flags, its variables or its YAML file.

`table.py` lists them, `file.py` reads the file, and `translation.py` and `peers.py` convert them into our keys.
`restored_directory.py` has the settings that the data directory determines.
Source: etcd's documentation (configuration options), and the behaviour of etcd 3.5 and 3.6.
"""
