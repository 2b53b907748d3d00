{{- $agent := dict "top" . "role" "server" }}
{{- $values := .Values.servers }}
{{- $backups := $values.backups }}
{{- /* The name is that of a Service. Kubernetes accepts a StatefulSet with more than 52 characters, but creates no pods for it. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,44}$" .Release.Name) }}
{{- fail "Choose another name for the release. It must begin with a letter, and have no dot and at most 45 characters." }}
{{- end }}
{{- if and $backups.storage.enabled $backups.existingClaim }}
{{- fail "Backups have one volume. Set either servers.backups.storage.enabled or servers.backups.existingClaim." }}
{{- end }}
{{- if and (eq (int $values.replicas) 6) (not $values.zones.redundancy) }}
{{- fail "Six voters tolerate no more failures than five. Set servers.replicas to 5 or 7, or set servers.zones.redundancy." }}
{{- end }}
{{- if eq (int $values.replicas) 1 }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-server" .Release.Name) }}
{{- if gt (int (dig "spec" "replicas" 0 $installed)) 1 }}
{{- $advice := "If the other servers have never run, for lack of nodes, uninstall the release and install it with one server." }}
{{- $reason := "One server is not a majority of the current voters. Keep at least 3, or restore a snapshot in a new installation." }}
{{- fail (printf "%s %s" $reason $advice) }}
{{- end }}
{{- end }}
{{- $args := list }}
{{- if or $backups.storage.enabled $backups.existingClaim }}
{{- $_ := set $agent "mounts" (list (dict "name" "backups" "mountPath" "/var/lib/discovery-backups")) }}
{{- $args = append $args `-hcl=backup { directory = "/var/lib/discovery-backups" }` }}
{{- end }}
{{- if $values.zones.redundancy }}
{{- $args = concat $args (list "-config-file=/tmp/zone.json" `-hcl=autopilot { redundancy_zone_tag = "zone" }`) }}
{{- end }}
{{- with .Values.ui.origins }}
{{- $args = append $args (printf "-hcl=http_config { allowed_origins = %s }" (toJson .)) }}
{{- end }}
{{- if .Values.consulK8s.enabled }}
{{- $args = concat $args (list "-grpc-tls-port=8503" `-hcl=addresses { grpc_tls = "0.0.0.0" }` "-hcl=tls { grpc { verify_incoming = false } }") }}
{{- end }}
{{- if or .Values.consulK8s.enabled (not .Values.ui.requireClientCertificate) }}
{{- $args = append $args "-hcl=tls { https { verify_incoming = false } }" }}
{{- end }}
{{- $_ := set $agent "args" $args -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
spec:
  clusterIP: None
  # The servers need each other's addresses to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "discovery.selector" $agent | nindent 4 }}
  ports:
    - {name: rpc, port: 8300}
    - {name: gossip-tcp, port: 8301}
    - {name: gossip-udp, port: 8301, protocol: UDP}
    - {name: https, port: 8501}
    {{- if .Values.consulK8s.enabled }}
    - {name: grpc, port: 8503}
    {{- end }}
{{- /* A single server cannot be evicted without an outage, so a budget would block each drain of its node. */}}
{{- if gt (int $values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "discovery.selector" $agent | nindent 6 }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "discovery.metadata" (dict "top" . "role" "server" "name" (printf "%s-server-count" .Release.Name)) | nindent 2 }}
data:
  count: {{ quote $values.replicas }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-server
  replicas: {{ $values.replicas }}
  # The first server is not ready until the others have started.
  podManagementPolicy: Parallel
  minReadySeconds: {{ $values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "discovery.selector" $agent | nindent 6 }}
  volumeClaimTemplates:
    {{- $claims := dict "data" $values.storage }}
    {{- if $backups.storage.enabled }}
    {{- $_ := set $claims "backups" $backups.storage }}
    {{- end }}
    {{- range $name, $storage := $claims }}
    - metadata:
        name: {{ $name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $storage.size }}}
    {{- end }}
  template:
    {{- $apart := dict "topologyKey" "kubernetes.io/hostname" }}
    {{- $_ := set $apart "labelSelector" (dict "matchLabels" (include "discovery.selector" $agent | fromYaml)) }}
    {{- $terms := dict "requiredDuringSchedulingIgnoredDuringExecution" (list $apart) }}
    {{- if not $values.onePerNode }}
    {{- $terms = dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $apart)) }}
    {{- end }}
    {{- $_ := set $agent "antiAffinity" $terms }}
    {{- include "discovery.pod" $agent | nindent 4 }}
        {{- with $backups.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
      {{- if $values.zones.redundancy }}
        - {{ include "discovery.zoneVolume" $agent | fromYaml | toJson }}
      initContainers:
        - {{ include "discovery.zoneContainer" $agent | fromYaml | toJson }}
      {{- end }}
      serviceAccountName: {{ $values.zones.redundancy | ternary (printf "%s-server" .Release.Name) "default" }}
      topologySpreadConstraints:
        - topologyKey: {{ quote $values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ or $values.zones.required $values.zones.redundancy | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels:
              {{- include "discovery.selector" $agent | nindent 14 }}
