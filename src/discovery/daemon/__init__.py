"""The agent's process: it creates the parts of all other packages, connects them, and starts the features that it is given.

`run.py` handles signals and the exit status. `agent.py` starts, reloads and stops the parts, as a server or a client (`mode.py`).
`settings.py` gives each package its options, and `features.py` says what a feature may use.

`gossip/agent_gossip.py` passes changes of members to the mode. A server then checks whether its cluster can be formed, and a
client updates its list of servers. `gossip/retry_join.py` joins whenever the mode reports missing servers. `certificates.py` owns
all TLS contexts: a reload reads and checks all files first, and then replaces the contexts at once.

The core is imported at the start. Features and large libraries are loaded with their first use, in a thread (`load_module`). A
`lazy import` is only for a library that is small, or that is first used in a thread or before the event loop starts. Either way,
an agent must be restarted after an upgrade of its files, or it may load modules of two versions.
"""
