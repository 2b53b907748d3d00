"""Access control on servers: what each RPC method requires, and which parts of its reply the token may see.

`resolver.py` finds the permissions of a token. Each method is added with a `Rule` (`call.py`), and `guard.py` applies that rule
to each request that this server executes. `tests/unit/server/access/rules.txt` lists the core's methods with their rules. Most
other modules have the checks for one kind of data each.

Decisions use the stored state, for example the current owner of a service id, and never what the request says about it.
"""
