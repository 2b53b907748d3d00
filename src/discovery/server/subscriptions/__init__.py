"""Subscriptions to the health of services: a snapshot of the instances, and then only their changes.

- `topics.py` has the instances of one service with their latest changes, and encodes each of them once.
- `sources.py` keeps a topic current, from the own store or from another datacenter.
- `publisher.py` manages topics and subscribers, with their permissions. It knows no protocol.
- `rpc_stream.py` serves our client agents.
- `consul_stream.py` serves the gRPC call of Consul's client agents.
"""
