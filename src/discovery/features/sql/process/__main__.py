"""Entry point of the SQL process. Only the agent starts it."""

from discovery.daemon.children.child import run_child

from .server import serve

if __name__ == "__main__":
    run_child(serve)
