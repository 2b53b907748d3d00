{{- if .Values.clients.enabled }}
{{- $agent := dict "top" . "role" "client" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "discovery.metadata" (dict "top" . "role" "client" "name" .Release.Name) | nindent 2 }}
spec:
  # A service belongs to the agent that registered it, so an application must always reach the same agent.
  # The requests, which are not encrypted, also stay on their node.
  internalTrafficPolicy: Local
  # Without a leader, an agent still serves DNS, stale reads and its own checks.
  publishNotReadyAddresses: true
  selector:
    {{- include "discovery.selector" $agent | nindent 4 }}
  ports:
    - {name: http, port: 8500}
    - {name: dns-tcp, port: 53, targetPort: 8600}
    - {name: dns-udp, port: 53, targetPort: 8600, protocol: UDP}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "discovery.selector" $agent | nindent 6 }}
  template:
    {{- include "discovery.pod" $agent | nindent 4 }}
        # The ID of the agent and its registered services must survive the replacement of the pod.
        - name: data
          hostPath:
            path: {{ printf "%s/%s/%s" .Values.clients.hostPath .Release.Namespace .Release.Name | quote }}
            type: DirectoryOrCreate
      # Kubernetes creates a hostPath directory for root, and does not apply fsGroup to it.
      initContainers:
        - name: set-owner
          image: {{ include "discovery.image" $agent }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [chown, "8500:8500", /data]
          resources: {{ toJson .Values.clients.resources }}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /data}
{{- end }}
