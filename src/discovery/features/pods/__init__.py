"""Behaviour of an agent in a pod of Kubernetes: a readiness probe, and a stop that keeps the quorum. It calls no API server."""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.pod.probe_port > 0,
    keys=("pod.",),
    methods=(schema.POD_STATUS,),
    capabilities=(schema.PODS,),
)
