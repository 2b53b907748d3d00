"""Agent of an imagined later release, in which prepared queries are a new feature."""

import runpy

from discovery.features.interim import BY_COMMAND, BY_METHOD, BY_NAME
from discovery.model import capabilities as features
from discovery.model import commands, methods

if __name__ == "__main__":
    feature = BY_NAME["trial"] = features.Capability("trial")
    BY_COMMAND[commands.PreparedQueryChange] = feature
    BY_METHOD[methods.PREPARED_QUERY_LIST] = feature
    runpy.run_module("discovery", run_name="__main__")
