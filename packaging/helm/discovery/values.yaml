# The settings of the agents, their certificates and their tokens come from a Job that runs "discovery init".
# See docs/kubernetes/helm.md.

image:
  repository: discovery
  # Default: appVersion in Chart.yaml.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of the secrets for your registry.
  pullSecrets: []

# Further labels of all objects and pods.
commonLabels: {}

# A Job creates the secrets before the first installation, unless they exist or servers.secret or clients.secret is set.
secrets:
  # Name of the datacenter. It is part of the certificates, and cannot be changed later.
  datacenter: dc1
  # Whether a weekly Job renews the certificates in these secrets.
  renew: true
  # Resources of the Jobs. They have the nodeSelector, nodeAffinity and tolerations of the servers.
  resources:
    requests: {cpu: 50m, memory: 128Mi}

servers:
  # 3 tolerate one failure, and 5 tolerate two. 1 is for a laptop, and 6 for redundancy zones.
  replicas: 3
  # Secret with the directory that "discovery init" wrote for the servers. Default: RELEASE-server.
  # A second secret, whose name has the suffix "-tls", contains its subdirectory "tls". The same holds for the other agents.
  secret: ""
  # Further settings in HCL. They override those in the secret. Put tokens and keys into the secret, not here.
  config: ""
  zones:
    # Label of a node that contains its zone.
    label: topology.kubernetes.io/zone
    # true: a server waits until it can start in a zone with the fewest servers. Nodes without the label get no server.
    # false: Kubernetes prefers such a zone.
    required: false
    # Whether one server of each zone votes, and the others stand by. Implies "required".
    redundancy: false
  # true: a server waits until it has a node without another server. false: Kubernetes prefers such a node.
  onePerNode: true
  # Time for which a replaced server is ready before an upgrade replaces the next one.
  minReadySeconds: 5
  storage:
    size: 10Gi
    # Default: the default class of the cluster.
    className: ""
  # Volume for the hourly backups. By default they are on the volume of the data.
  backups:
    # One more volume for each server.
    storage:
      enabled: false
      size: 10Gi
      className: ""
    # Or the name of a claim that all servers share. For several servers it needs the mode ReadWriteMany.
    existingClaim: ""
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
  # Secret with the directory that "discovery init" wrote for client agents. Default: RELEASE-client.
  secret: ""
  config: ""
  # Directory on each node for the data of its agent. The chart adds /NAMESPACE/RELEASE.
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

# A further client agent that registers the Services of Kubernetes in the catalog. See docs/kubernetes/service-sync.md.
sync:
  enabled: false
  # Node of the catalog that has the instances. Each Kubernetes cluster needs its own.
  nodeName: k8s-sync
  # Address for a NodePort Service: ExternalFirst, ExternalOnly or InternalOnly of its nodes, or Pod.
  nodePortAddress: ExternalFirst
  # Default: that of the client agents.
  secret: ""
  # Further settings in HCL, such as: kubernetes_sync { default = false }
  config: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {kubernetes.io/os: linux}
  # The catalog does not change while this pod is on a failed node. By default, Kubernetes would wait five minutes.
  tolerations:
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  affinity: {}
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

ui:
  # Service RELEASE-ui, which leads from port 443 to the HTTPS port of the servers.
  service:
    enabled: false
    type: ClusterIP
    annotations: {}
  # Addresses under which browsers open the interface, such as https://discovery.example.com. Under other names they cannot write.
  origins: []
  # false: the HTTPS port accepts callers without a certificate, such as an ingress controller. They still need a token.
  requireClientCertificate: true

# Whether Consul's chart can use the servers as its external servers. See docs/kubernetes/consul-k8s.md.
consulK8s:
  # Opens port 8503 for gRPC with TLS. That port and HTTPS then accept callers without a certificate. They still need a token.
  enabled: false

# Objects for the Prometheus Operator.
metrics:
  # Labels by which your Prometheus selects them, such as {release: kube-prometheus-stack}.
  labels: {}
  podMonitor:
    enabled: false
    # Secret with discovery.token, ca.pem, agent.pem and agent-key.pem. Default: RELEASE-prometheus.
    secret: ""
  prometheusRule:
    enabled: false

# Limits incoming connections to the pods of this release and these sources, which have the format of "from" in a NetworkPolicy.
networkPolicy:
  enabled: false
  # To HTTP and DNS of the client agents. Include CoreDNS. Default: all pods.
  applicationsFrom:
    - namespaceSelector: {}
  # To HTTPS of the servers: Prometheus, an ingress controller, operators. With consulK8s, also to gRPC.
  httpsFrom: []
  # To gossip and RPC: agents on other machines, and servers of other datacenters.
  agentsFrom: []
