{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- if and (or .Values.metrics.podMonitor.enabled .Values.ui.service.enabled) (not $policy.httpsFrom) }}
{{- fail "The network policy would block Prometheus and the web interface. List their pods or addresses in networkPolicy.httpsFrom." }}
{{- end }}
{{- if and .Values.consulK8s.enabled (not $policy.httpsFrom) }}
{{- fail "The network policy would block consul-k8s and all pods with a sidecar. List them in networkPolicy.httpsFrom." }}
{{- end }}
{{- range $role := compact (list "server" (ternary "client" "" .Values.clients.enabled) (ternary "sync" "" .Values.sync.enabled)) }}
{{- $agent := dict "top" $ "role" $role }}
{{- $selector := include "discovery.selector" $agent | fromYaml }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
spec:
  podSelector: {matchLabels: {{ toJson $selector }}}
  # Health checks, backup commands and other datacenters can have any address, so outgoing connections stay open.
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {{ omit $selector "app.kubernetes.io/component" | toJson }}}
    {{- /* A rule with an empty list of sources would allow all of them, so it is left out. */}}
    {{- with $policy.agentsFrom }}
    - from: {{ toJson . }}
      ports:
        - {port: 8301}
        - {port: 8301, protocol: UDP}
        {{- if eq $role "server" }}
        - {port: 8300}
        - {port: 8302}
        - {port: 8302, protocol: UDP}
        {{- end }}
    {{- end }}
    {{- if and (eq $role "server") $policy.httpsFrom }}
    - from: {{ toJson $policy.httpsFrom }}
      ports:
        - {port: 8501}
        {{- if $.Values.consulK8s.enabled }}
        - {port: 8503}
        {{- end }}
    {{- end }}
    {{- if and (eq $role "client") $policy.applicationsFrom }}
    - from: {{ toJson $policy.applicationsFrom }}
      ports: [{port: 8500}, {port: 8600}, {port: 8600, protocol: UDP}]
    {{- end }}
{{- end }}
{{- end }}
