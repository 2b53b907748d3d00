"""Agent of an imagined later release, in which prepared queries are a new feature."""

import runpy

from discovery.model import capabilities as features
from discovery.model import commands, methods

if __name__ == "__main__":
    feature = features.BY_NAME["trial"] = features.Capability("trial")
    features.BY_COMMAND[commands.PreparedQueryChange] = feature
    features.BY_METHOD[methods.PREPARED_QUERY_LIST] = feature
    runpy.run_module("discovery", run_name="__main__")
