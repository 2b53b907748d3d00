{{/* Container that writes the zone of its node into a configuration file. Only this container gets a token for Kubernetes. */}}
{{- define "discovery.zoneContainer" -}}
name: read-zone
image: {{ include "discovery.image" . }}
imagePullPolicy: {{ .top.Values.image.pullPolicy }}
command:
  - sh
  - -ec
  - |
    host=$KUBERNETES_SERVICE_HOST
    case $host in *:*) host="[$host]" ;; esac
    node=$(sed 's/^/Authorization: Bearer /' /api/token | curl --header @- --fail --silent --show-error --noproxy '*' \
      --max-time 10 --retry 5 --retry-connrefused --cacert /api/ca.crt "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$NODE") ||
      { echo "Cannot read the node $NODE from Kubernetes. The server needs its zone for servers.zones.redundancy."; exit 1; }
    printf %s "$node" | jq -e '.metadata.labels[env.LABEL] | select(length > 0) | {node_meta: {zone: .}}' >/tmp/zone.json ||
      { echo "The node $NODE has no zone in its label $LABEL. Set that label, or change servers.zones.label."; exit 1; }
env:
  - {name: LABEL, value: {{ quote .top.Values.servers.zones.label }}}
  - name: NODE
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
terminationMessagePolicy: FallbackToLogsOnError
resources: {{ toJson .top.Values.servers.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: kubernetes-api, mountPath: /api, readOnly: true}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{- define "discovery.zoneVolume" -}}
name: kubernetes-api
projected:
  sources:
    - serviceAccountToken: {path: token, expirationSeconds: 600}
    - configMap: {name: kube-root-ca.crt}
{{- end }}

{{- if .Values.servers.zones.redundancy }}
{{- $agent := dict "top" . "role" "server" }}
{{- $role := dict "top" . "role" "server" "name" (printf "discovery-zones:%s:%s" .Release.Namespace .Release.Name) }}
{{- $metadata := omit (include "discovery.metadata" $role | fromYaml) "namespace" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{ toJson $metadata }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-server, namespace: {{ quote .Release.Namespace }}}
{{- end }}
