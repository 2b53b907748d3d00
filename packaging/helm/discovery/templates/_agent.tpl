{{/* Each template takes a dictionary with the root context "top" and the "role", which is "server", "client" or "sync". */}}

{{- define "discovery.selector" -}}
app.kubernetes.io/name: discovery
app.kubernetes.io/instance: {{ .top.Release.Name | quote }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "discovery.metadata" -}}
name: {{ .name | default (printf "%s-%s" .top.Release.Name .role) | quote }}
namespace: {{ .top.Release.Namespace | quote }}
labels:
  {{- include "discovery.labels" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .top.Release.Service }}
{{- end }}

{{/* The selector, the labels of all objects, and the optional further "labels". */}}
{{- define "discovery.labels" -}}
{{- include "discovery.selector" . }}
{{- range $key, $value := merge dict (.labels | default dict) (.top.Values.commonLabels | default dict) }}
{{- if regexMatch "^app.kubernetes.io/(name|instance|component|managed-by)$" $key }}
{{- fail (printf "The chart sets the label %s itself. Remove it from your values." $key) }}
{{- end }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}

{{- define "discovery.image" -}}
{{ printf "%s:%s" .top.Values.image.repository (.top.Values.image.tag | default .top.Chart.AppVersion) | quote }}
{{- end }}

{{/* Template of a pod. It ends with the list of volumes, so that the caller can add to that list and to "spec".
The dictionary can have further "args" and "mounts" of the agent, and its "values". */}}
{{- define "discovery.pod" -}}
{{- $release := .top.Release.Name }}
{{- $image := .top.Values.image }}
{{- $values := .values | default (get .top.Values (printf "%ss" .role)) }}
{{- $secret := $values.secret | default (printf "%s-%s" $release .role) -}}
metadata:
  labels:
    {{- include "discovery.labels" (dict "top" .top "role" .role "labels" $values.podLabels) | nindent 4 }}
  annotations: {{ toJson $values.podAnnotations }}
spec:
  nodeSelector: {{ toJson $values.nodeSelector }}
  tolerations: {{ toJson $values.tolerations }}
  {{- $affinity := deepCopy ($values.affinity | default dict) }}
  {{- /* The optional "antiAffinity" has the caller's terms. Those of the values are added to them. */}}
  {{- range $kind, $terms := .antiAffinity }}
  {{- $own := $affinity.podAntiAffinity | default dict }}
  {{- $_ := set $affinity "podAntiAffinity" (set $own $kind (concat $terms (get $own $kind | default list))) }}
  {{- end }}
  affinity: {{ toJson $affinity }}
  priorityClassName: {{ quote $values.priorityClassName }}
  {{- with $image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  automountServiceAccountToken: {{ eq .role "sync" }}
  enableServiceLinks: false
  # A server uses up to 50 s of this (pod.stop_timeout) to wait until the cluster can lose it.
  terminationGracePeriodSeconds: 60
  securityContext:
    runAsNonRoot: true
    runAsUser: 8500
    runAsGroup: 8500
    fsGroup: 8500
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: agent
      image: {{ include "discovery.image" . }}
      imagePullPolicy: {{ $image.pullPolicy }}
      command: [sh, -c, {{ include "discovery.script" (dict "top" .top "file" "start.sh") }}, start.sh]
      args:
        - agent
        - -node=$(NODE_NAME)
        - -bind=$(POD_IP)
        - -retry-join={{ $release }}-server
        - -retry-interval=5s
        - -hcl=pod { probe_port = 8510 }
        {{- if eq .role "server" }}
        - -bootstrap-expect=$(SERVER_COUNT)
        # The default is the first number of servers, which would keep the votes of those that scaling removes.
        - -hcl=autopilot { min_quorum = 3 }
        {{- else }}
        # A pod cannot tell its replacement from the removal of its node, so it never leaves.
        - -hcl=advertise_reconnect_timeout = "3m"
        # Applications run in other pods.
        - -client={{ eq .role "client" | ternary "0.0.0.0" "127.0.0.1" }}
        {{- end }}
        {{- range .args }}
        - {{ replace "$" "$$" . | quote }}
        {{- end }}
        {{- with $values.config }}
        - {{ printf "-hcl=%s" . | replace "$" "$$" | quote }}
        {{- end }}
      {{- if eq .role "server" }}
      ports:
        - {name: https, containerPort: 8501}
      {{- end }}
      env:
        - {name: CONSUL_CONFIG_DIR, value: /etc/discovery}
        - {name: CONSUL_DATA_DIR, value: /var/lib/discovery}
        - {name: ROLE, value: {{ .role }}}
        - name: INSTALLATION
          valueFrom: {secretKeyRef: {name: {{ $release }}-installation, key: id}}
        - name: NODE_NAME
          valueFrom: {fieldRef: {fieldPath: {{ eq .role "client" | ternary "spec.nodeName" "metadata.name" }}}}
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        {{- if eq .role "server" }}
        # With the number in this template, scaling would also replace all pods.
        - name: SERVER_COUNT
          valueFrom: {configMapKeyRef: {name: {{ printf "%s-server-count" $release | quote }}, key: count}}
        {{- end }}
        {{- range $values.extraEnv }}
        {{- if has .name (list "CONSUL_CONFIG_DIR" "CONSUL_DATA_DIR" "ROLE" "INSTALLATION" "NODE_NAME" "POD_IP" "SERVER_COUNT") }}
        {{- fail (printf "The chart sets the variable %s itself. Remove it from extraEnv." .name) }}
        {{- end }}
        - {{ toJson . }}
        {{- end }}
      envFrom: {{ toJson $values.extraEnvFrom }}
      # There is no liveness probe, because restarts would prolong an outage.
      readinessProbe:
        httpGet: {port: 8510}
        periodSeconds: 1
        timeoutSeconds: 2
        failureThreshold: 2
      resources: {{ toJson $values.resources }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: config, mountPath: /etc/discovery, readOnly: true}
        - {name: data, mountPath: /var/lib/discovery}
        - {name: tmp, mountPath: /tmp}
        {{- range concat (.mounts | default list) ($values.extraVolumeMounts | default list) }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: config
      projected:
        defaultMode: 288 # 0440
        sources:
          - secret: {name: {{ quote $secret }}}
          - secret:
              name: {{ printf "%s-tls" $secret | quote }}
              items:
                - {key: ca.pem, path: tls/ca.pem}
                - {key: agent.pem, path: tls/agent.pem}
                - {key: agent-key.pem, path: tls/agent-key.pem}
    - name: tmp
      emptyDir: {}
    {{- range $values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
