"""Consul's HTTP API. This package reaches the cluster only through the interface in `model.rpc.delegate`.

`connection/` receives a request, and `fastpath/` answers it if it can. Otherwise `server.py` finds the route (`router.py`),
checks its access rule, and awaits its handler in `endpoints/`. A handler reads the request and calls the servers through
`request/context.py`, and returns a `Reply` (`response/`).

To add an endpoint, write a `@documented` coroutine, and add a `Route` to the `ROUTES` of its module. `tests/unit/http/routes.txt`
lists the routes of the core with their rules. A feature's routes are imported in a thread, with the first request below its
`paths`.
"""
