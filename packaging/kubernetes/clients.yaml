apiVersion: v1
kind: Service
metadata:
  name: discovery
spec:
  # A service belongs to the agent that registered it, so an application must always reach the same agent.
  internalTrafficPolicy: Local
  # Without a leader, an agent still serves DNS, stale reads and its own checks.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: discovery-client}
  ports:
    - {name: http, port: 8500}
    - {name: dns-tcp, port: 53, targetPort: 8600}
    - {name: dns-udp, port: 53, targetPort: 8600, protocol: UDP}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: discovery-client
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: discovery-client}
  template:
    metadata:
      labels: {app.kubernetes.io/name: discovery-client}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      # Pods on tainted nodes, such as CoreDNS, need an agent too.
      tolerations:
        - operator: Exists
      # Kubernetes creates a hostPath folder for root, and does not apply fsGroup to it.
      initContainers:
        - name: set-owner
          image: discovery
          command: [chown, "8500:8500", /data]
          workingDir: /
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /data}
      automountServiceAccountToken: false
      enableServiceLinks: false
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
          image: discovery
          args:
            - agent
            - -node=$(NODE_NAME)
            - -advertise=$(POD_IP)
            - -config-dir=/etc/discovery
            - -data-dir=/var/lib/discovery
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          # This request needs a leader, but no token. There is no liveness probe, because restarts would prolong an outage.
          readinessProbe:
            exec:
              command: [discovery, catalog, nodes, -service=consul]
            periodSeconds: 15
            timeoutSeconds: 15
          # A CPU limit would delay heartbeats, and the other agents would consider this one failed.
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/discovery, readOnly: true}
            - {name: data, mountPath: /var/lib/discovery}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          projected:
            sources:
              - configMap: {name: discovery}
              - secret: {name: discovery}
        - name: tmp
          emptyDir: {}
        - name: data
          hostPath: {path: /var/lib/discovery-client, type: DirectoryOrCreate}
