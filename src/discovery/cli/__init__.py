"""The command line: flag parser, client for the HTTP API, output, and the commands of the core (`commands/`).

`main.py` selects a command, and imports only the module of that one. Features add commands with `Feature.cli`. Their declarations
are read only for a name that the core does not know, and for lists of commands, so `kv get` imports no feature.
Flags declare what they need and exclude (`flags.py`). `lock` runs its program under a guard process (`lock_guard.py`).
"""
