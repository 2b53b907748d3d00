"""DNS interface of the agent: resolves services, nodes and prepared queries like Consul.

`udp.py` and `tcp.py` pass queries to `server.py`. `cache.py` stores an encoded response until its catalog data changes, and
`shuffled_response.py` puts its records into a new order for each client. Other queries go to `lookups.py`, which reads the
catalog, or to `recursor.py`, which asks other DNS servers. Building a response for many instances pauses to let other tasks run.
"""
