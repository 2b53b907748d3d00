{{- /* The secret remains when the sync is disabled. The Job then removes the instances. */}}
{{- if or (.Values.sync).enabled (and .Release.IsUpgrade (lookup "v1" "Secret" .Release.Namespace (printf "%s-sync-token" .Release.Name))) }}
{{- $server := .Values.servers.secret | default (printf "%s-server" .Release.Name) }}
{{- $job := dict "top" . "role" "sync-token" "file" "sync-token.sh" }}
{{- $_ := set $job "env" (dict "SERVERS" (printf "%s-server" .Release.Name) "NODE" "" "RULES" "") }}
{{- if (.Values.sync).enabled }}
{{- $_ := mergeOverwrite $job.env (dict "NODE" .Values.sync.nodeName "RULES" (include "discovery.syncRules" .)) }}
{{- end }}
{{- $_ := set $job "secrets" (dict "server" $server "tls" (printf "%s-tls" $server) "sync" (printf "%s-sync-token" .Release.Name)) }}
{{- $pod := include "discovery.jobPod" $job }}
{{- /* A Job cannot be changed, so each revision has its own. A hook would make Helm wait for the servers. */}}
{{- $suffix := print $pod .Release.Revision | sha256sum | trunc 6 }}
{{- $_ := set $job "name" (printf "%s-sync-token-%s" .Release.Name $suffix) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "discovery.metadata" $job | nindent 2 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}

{{- define "discovery.syncRules" -}}
node {{ quote .Values.sync.nodeName }} { policy = "write" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" intentions = "deny" }
service "consul" { policy = "read" }
{{- end }}
