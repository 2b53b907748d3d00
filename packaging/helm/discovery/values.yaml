# The settings of the agents, their certificates and their tokens come from "discovery init". See docs/kubernetes.md.

image:
  repository: discovery
  # Default: appVersion in Chart.yaml.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of the secrets for your registry.
  pullSecrets: []

# Further labels of all objects and pods.
commonLabels: {}

servers:
  # 3 tolerate one failure, and 5 tolerate two.
  replicas: 3
  # Secret with the folder that "discovery init" wrote for the servers. Default: RELEASE-server.
  secret: ""
  # Further settings in HCL. They override those in the secret. Put tokens and keys into the secret, not here.
  config: ""
  zones:
    # Label of a node that contains its zone.
    label: topology.kubernetes.io/zone
    # true: a server waits until it can start in a zone with the fewest servers. Nodes without the label get no server.
    # false: Kubernetes prefers such a zone.
    required: false
  # Time that a replaced server gets to catch up before the next one stops.
  minReadySeconds: 30
  storage:
    size: 10Gi
    # Default: the default class of the cluster.
    className: ""
  # A CPU limit would delay heartbeats, and the other agents would consider this one failed.
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  # The following values have the format of a pod's fields. They add to what the chart sets.
  affinity: {}
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

clients:
  # Whether each node runs a client agent.
  enabled: true
  # Secret with the folder that "discovery init" wrote for client agents. Default: RELEASE-client.
  secret: ""
  config: ""
  # Folder on each node for the data of its agent. The chart adds /NAMESPACE/RELEASE.
  hostPath: /var/lib/discovery-client
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  nodeSelector: {kubernetes.io/os: linux}
  # Pods on tainted nodes, such as CoreDNS, need an agent too.
  tolerations:
    - operator: Exists
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  affinity: {}
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
