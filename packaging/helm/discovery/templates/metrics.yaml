{{- $monitor := .Values.metrics.podMonitor }}
{{- if $monitor.enabled }}
{{- $secret := $monitor.secret | default (printf "%s-prometheus" .Release.Name) | quote }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "discovery.metadata" (dict "top" . "role" "server" "labels" .Values.metrics.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "discovery.selector" (dict "top" . "role" "server") | nindent 6 }}
  podMetricsEndpoints:
    - port: https
      scheme: https
      path: /v1/agent/metrics
      params: {format: [prometheus]}
      interval: 15s
      authorization:
        credentials: {name: {{ $secret }}, key: discovery.token}
      tlsConfig:
        serverName: {{ .Release.Name }}-server
        ca: {secret: {name: {{ $secret }}, key: ca.pem}}
        cert: {secret: {name: {{ $secret }}, key: agent.pem}}
        keySecret: {name: {{ $secret }}, key: agent-key.pem}
      relabelings:
        # The rules and the dashboard select this job.
        - {action: replace, targetLabel: job, replacement: discovery}
        # By default this is the address, which changes with each replacement of the pod.
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "discovery.metadata" (dict "top" . "role" "server" "labels" .Values.metrics.labels) | nindent 2 }}
spec:
  groups:
    {{- range $path := list "monitoring/agent-alerts.yml" "monitoring/raft-alerts.yml" }}
    {{- $missing := printf "The chart lacks %s. Its folder monitoring must link to src/discovery/cli/init/monitoring." $path }}
    {{- ($.Files.Get $path | required $missing | fromYaml).groups | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
