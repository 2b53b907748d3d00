"""Tasks of the leader for the mesh.

`connect_ca.py` runs the CA: it creates the first root soon after the first election, replaces the root, and
signs certificates. `virtual_ips.py` assigns virtual IPs, and `entry_writer.py` writes config entries.

The leader of a secondary datacenter watches the primary datacenter with blocking queries (`primary.py`). It copies the roots
(`connect_ca.py`), and the intentions and config entries (`entry_replication.py`).
"""
