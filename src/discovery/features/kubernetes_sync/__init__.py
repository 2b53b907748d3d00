"""Registration of Kubernetes' Services in the catalog, with the annotations of Consul's catalog sync.

`api.py` lists and watches, `mirror.py` keeps a copy of the objects, `registrations.py` computes the wanted instances from them,
and `synchronizer.py` writes the difference to the catalog.
"""

from typing import Final

from discovery.model.feature import Feature, Metric

INSTANCES: Final = Metric("kubernetes_sync.instances", "gauge", "Instances that are registered for Kubernetes")
PROBLEMS: Final = Metric("kubernetes_sync.problems", "gauge", "Services of Kubernetes that are not registered as they ask")
FAILING_SECONDS: Final = Metric(
    "kubernetes_sync.failing_seconds", "gauge", "Time for which the catalog has not followed Kubernetes"
)
WRITES: Final = Metric("kubernetes_sync.writes", "counter", "Instances that were registered, changed or removed for Kubernetes")

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.kubernetes_sync.enabled,
    keys=("kubernetes_sync.",),
    metrics=(INSTANCES, PROBLEMS, FAILING_SECONDS, WRITES),
    requires=("cloud_join",),
    extra="cloud",
)
