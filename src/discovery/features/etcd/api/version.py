"""The release of etcd whose behavior this API has. Clients choose paths and features by it."""

from typing import Final

SERVER_VERSION: Final = "3.5.30"
CLUSTER_VERSION: Final = "3.5.0"
