"""Child processes of the agent, for work that must not delay or harm it.

`supervisor.py` runs in the agent: it starts a module as a process, and starts it again when it ends. `child.py` runs in that
process. They exchange typed messages over a socket pair (`channel.py`), so settings and secrets are neither in the arguments nor
in the environment. The child ends when that socket closes, which also happens if the agent is killed. Its log arrives on stderr.

A child that needs the HTTP API gets connections without a listener from `private_http.py`.
"""
