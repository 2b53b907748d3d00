apiVersion: v1
kind: Service
metadata:
  name: discovery-server
spec:
  clusterIP: None
  # The servers need each other's addresses to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: discovery-server}
  ports:
    - {name: rpc, port: 8300}
    - {name: gossip-tcp, port: 8301}
    - {name: gossip-udp, port: 8301, protocol: UDP}
    - {name: http, port: 8500}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: discovery-server
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: discovery-server}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: discovery-server
spec:
  serviceName: discovery-server
  replicas: 3
  # The first server is not ready until the others have started.
  podManagementPolicy: Parallel
  # Time for a replaced server to catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: discovery-server}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
  template:
    metadata:
      labels: {app.kubernetes.io/name: discovery-server}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: discovery-server}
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
            - -server
            - -bootstrap-expect=3
            - -node=$(NODE_NAME)
            - -advertise=$(POD_IP)
            - -config-dir=/etc/discovery
            - -data-dir=/var/lib/discovery
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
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
            requests: {cpu: 500m, memory: 512Mi}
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
