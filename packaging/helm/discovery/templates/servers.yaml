{{- $agent := dict "top" . "role" "server" }}
{{- $values := .Values.servers -}}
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
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $values.storage.size }}}
  template:
    {{- $apart := dict "topologyKey" "kubernetes.io/hostname" }}
    {{- $_ := set $apart "labelSelector" (dict "matchLabels" (include "discovery.selector" $agent | fromYaml)) }}
    {{- $_ := set $agent "antiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $apart)) }}
    {{- include "discovery.pod" $agent | nindent 4 }}
      topologySpreadConstraints:
        - topologyKey: {{ quote $values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ $values.zones.required | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels:
              {{- include "discovery.selector" $agent | nindent 14 }}
