{{/* Script from the folder "files" as an argument, in which the kubelet would replace $(NAME) and $$. */}}
{{- define "discovery.script" -}}
{{ .top.Files.Get (printf "files/%s" .file) | replace "$" "$$" | quote }}
{{- end }}

{{/* Pod of a Job. It takes "top", "role", the "file" of its script, and the optional "account", "env" and "secrets" to mount. */}}
{{- define "discovery.jobPod" -}}
{{- $values := .top.Values -}}
metadata:
  labels:
    {{- include "discovery.labels" . | nindent 4 }}
spec:
  restartPolicy: Never
  nodeSelector: {{ toJson $values.servers.nodeSelector }}
  tolerations: {{ toJson $values.servers.tolerations }}
  affinity: {{ pick ($values.servers.affinity | default dict) "nodeAffinity" | toJson }}
  {{- with $values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- with .account }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  automountServiceAccountToken: {{ not (empty .account) }}
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 8500
    runAsGroup: 8500
    fsGroup: 8500
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: {{ .role }}
      image: {{ include "discovery.image" . }}
      imagePullPolicy: {{ $values.image.pullPolicy }}
      command: [bash, -c, {{ include "discovery.script" . }}, {{ .file }}, {{ .role }}]
      env:
        {{- range $name, $value := .env }}
        - {name: {{ $name }}, value: {{ toString $value | replace "$" "$$" | quote }}}
        {{- end }}
      terminationMessagePolicy: FallbackToLogsOnError
      resources: {{ toJson $values.secrets.resources }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- range $name, $_ := .secrets }}
        - {name: {{ $name }}, mountPath: /etc/discovery/{{ $name }}, readOnly: true}
        {{- end }}
  volumes:
    # The files contain keys, which must not reach the disk of the node.
    - {name: tmp, emptyDir: {medium: Memory}}
    {{- range $name, $secret := .secrets }}
    - {name: {{ $name }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
    {{- end }}
{{- end }}
