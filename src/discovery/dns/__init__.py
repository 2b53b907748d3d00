"""DNS interface of the agent: resolves services, nodes and prepared queries like Consul.

`udp.py` and `tcp.py` pass queries to `server.py`. `cache.py` keeps an encoded response until its watch fires, and
`shuffled_response.py` puts its records into a new order for each client. Other queries go to `lookups.py`, which reads the
catalog, or to `recursor.py`. Responses for many instances are built in steps.
"""
