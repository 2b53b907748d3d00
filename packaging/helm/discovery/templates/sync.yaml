{{- if .Values.sync.enabled }}
{{- $values := deepCopy .Values.sync }}
{{- $_ := set $values "secret" (coalesce $values.secret .Values.clients.secret (printf "%s-client" .Release.Name)) }}
{{- $settings := printf "node_name = %q, node_port_address = %q" $values.nodeName $values.nodePortAddress }}
{{- $settings = printf "-hcl=kubernetes_sync { enabled = true, token_file = \"/etc/discovery-sync/token\", %s }" $settings }}
{{- /* The name of this pod is never used again, so its agent leaves. */}}
{{- $agent := dict "top" . "role" "sync" "values" $values "args" (list $settings "-hcl=leave_on_terminate = true") }}
{{- $_ := set $agent "mounts" (list (dict "name" "sync-token" "mountPath" "/etc/discovery-sync" "readOnly" true)) }}
{{- /* A name cannot contain a colon, so no two releases get the same role. */}}
{{- $role := printf "discovery:%s:%s-sync" .Release.Namespace .Release.Name }}
{{- $metadata := omit (include "discovery.metadata" (dict "top" . "role" "sync" "name" $role) | fromYaml) "namespace" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{ toJson $metadata }}
rules:
  - {apiGroups: [""], resources: [services{{ if ne $values.nodePortAddress "Pod" }}, nodes{{ end }}], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ printf "%s-sync" .Release.Name | quote }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
spec:
  # Two pods may work at once, so the old one continues until the new one has synchronized the catalog.
  selector:
    matchLabels:
      {{- include "discovery.selector" $agent | nindent 6 }}
  template:
    {{- include "discovery.pod" $agent | nindent 4 }}
        - {name: data, emptyDir: {}}
        - name: sync-token
          secret: {secretName: {{ printf "%s-sync-token" .Release.Name | quote }}, defaultMode: 288} # 0440
      serviceAccountName: {{ printf "%s-sync" .Release.Name | quote }}
{{- end }}
