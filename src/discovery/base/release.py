"""Releases that an agent reports. Short commands such as `version` need them, so this module imports no library."""

from typing import Final

COMPATIBLE_VERSION: Final = "1.16.4"
"""Consul release with which this agent is compatible. Clients use it to choose their behaviour."""

RELEASE_TAG: Final = "release"
"""Gossip tag with an agent's own release. Consul has no such tag."""

PREVIOUS_RELEASE: Final = (0, 7)
"""Major and minor version of the oldest release whose agents may run alongside this one."""

UPGRADE_ADVICE: Final = "first upgrade all agents to {}.{}, see docs/operations/upgrade.md".format(*PREVIOUS_RELEASE)
