"""Agent of an imagined later release, in which prepared queries are a new capability."""

from discovery.__main__ import load_schema, main
from discovery.model import commands
from discovery.model.capabilities import Capability
from discovery.model.rpc import methods

if __name__ == "__main__":
    schema = load_schema()
    trial = schema.capabilities["trial"] = Capability("trial")
    schema.capability_of |= {commands.PreparedQueryChange: trial, methods.PREPARED_QUERY_LIST: trial}
    raise SystemExit(main())
