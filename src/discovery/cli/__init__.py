"""The command line: flag parser, settings of the API client, output, and the commands of the core (`commands/`).

`main.py` selects a command, and imports only that command's module. Features add commands with `Feature.cli`. The features are
imported only to look up a command that the core does not have, or to list all commands. So `kv get` imports no feature. Each flag
declares which other flags it needs or conflicts with (`flags.py`). `lock` runs its command under a guard process
(`lock_guard.py`).
"""
