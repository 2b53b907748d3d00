"""HTTP connections: parsing, limits, deadlines, and the choice between the fast path, handlers and aiohttp.

A feature with an HTTP/1 protocol of its own subclasses `base.BaseConnection`.
"""
