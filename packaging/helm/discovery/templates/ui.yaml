{{- with .Values.ui.service }}
{{- if .enabled }}
{{- $agent := dict "top" $ "role" "server" "name" (printf "%s-ui" $.Release.Name) -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "discovery.metadata" $agent | nindent 2 }}
  annotations: {{ toJson .annotations }}
spec:
  type: {{ .type }}
  # Operators need the interface most while the servers are not ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "discovery.selector" $agent | nindent 4 }}
  ports:
    - {name: https, appProtocol: https, port: 443, targetPort: 8501}
{{- end }}
{{- end }}
