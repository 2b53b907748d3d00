{{- /* The secrets are not objects of the release. So no upgrade, rollback or uninstallation changes them, and Helm stores no copy. */}}
{{- $release := .Release.Name }}
{{- $server := .Values.servers.secret | default (printf "%s-server" $release) }}
{{- $client := .Values.clients.secret | default (printf "%s-client" $release) }}
{{- $renewed := list (printf "%s-tls" $server) (printf "%s-tls" $client) (printf "%s-operator-tls" $release) (printf "%s-prometheus" $release) }}
{{- $env := dict "RELEASE" $release "NAMESPACE" .Release.Namespace "DATACENTER" .Values.secrets.datacenter }}
{{- $_ := set $env "SERVER_SECRET" $server }}
{{- $_ := set $env "CLIENT_SECRET" $client }}
{{- $_ := set $env "HAS_OWN_SECRETS" (not (empty (or .Values.servers.secret .Values.clients.secret))) }}
{{- $_ := set $env "HAS_SYNC" (not (empty (.Values.sync).enabled)) }}
{{- $required := printf "%s %s-tls" $server $server }}
{{- $needsClient := or .Values.clients.enabled (and .Values.sync.enabled (not .Values.sync.secret)) }}
{{- $_ := set $env "REQUIRED_SECRETS" ($needsClient | ternary (printf "%s %s %s-tls" $required $client $client) $required) }}
{{- /* Without the label "instance", because Argo CD would take the secrets for objects of the release and prune them. */}}
{{- $labels := dict "app.kubernetes.io/name" "discovery" "app.kubernetes.io/part-of" $release }}
{{- $_ := set $env "LABELS" (merge $labels (.Values.commonLabels | default dict) | toJson) }}

{{- range $role := .Values.secrets.renew | ternary (list "setup" "renew") (list "setup") }}
{{- $name := printf "%s-%s" $release $role }}
{{- $job := dict "top" $ "role" $role "file" "secrets.sh" "account" $name "env" $env }}
{{- $metadata := include "discovery.metadata" $job | fromYaml }}
{{- if eq $role "setup" }}
{{- /* The permission to create secrets exists only while the hook runs. */}}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $_ := set $metadata "annotations" $hook }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ $release }}-ca]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, patch], resourceNames: {{ toJson $renewed }}}
  {{- if eq $role "setup" }}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: {{ list $server $client (printf "%s-authority" $release) (printf "%s-operator" $release) | toJson }}}
  - {apiGroups: [""], resources: [secrets], verbs: [get, delete], resourceNames: [{{ $release }}-ca, {{ $release }}-installation, {{ $release }}-sync-token]}
  # Kubernetes cannot limit this verb to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $release }}-server]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $name }}, namespace: {{ quote $.Release.Namespace }}}
---
apiVersion: batch/v1
{{- if eq $role "setup" }}
kind: Job
{{- $last := dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed" }}
metadata: {{ merge (dict "annotations" $last) $metadata | toJson }}
spec:
  backoffLimit: 3
  podFailurePolicy:
    rules:
      - {action: FailJob, onExitCodes: {operator: In, values: [3]}}
  template:
    {{- include "discovery.jobPod" $job | nindent 4 }}
{{- else }}
kind: CronJob
metadata: {{ toJson $metadata }}
spec:
  schedule: "17 3 * * 1"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      template:
        {{- include "discovery.jobPod" $job | nindent 8 }}
{{- end }}
{{- end }}
