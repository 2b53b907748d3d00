"""Tasks of the leader for the mesh.

The certificate authority is part of the replicated state. `connect_ca.py` creates it soon after the first election, replaces its
root and signs. The leader of a secondary datacenter follows the primary one with blocking queries (`primary.py`). It stores the
roots with its intermediate, and copies intentions and configuration entries (`entry_replication.py`).
"""
