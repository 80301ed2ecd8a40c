# An example with three nodes: kubectl apply -f gimmal.yaml
#
# First create the key files that it mounts: ../README.md.
# Set `image` to an image that your cluster can pull; compose/Dockerfile builds it. Programs in the cluster connect to
# "gimmal:7700", or to "gimmal.NAMESPACE:7700" from another namespace.

# DNS names of the nodes. They are published before the nodes are ready, because nodes need them to form the cluster.
apiVersion: v1
kind: Service
metadata:
  name: gimmal-nodes
  labels: {app: gimmal}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: gimmal}
  ports:
    - {name: client, port: 7700}
    - {name: peer, port: 7701}
    - {name: pubsub, port: 7702}
---
# The seed address for clients: any node. A client then connects to each node by its own name. While a node restarts, the
# others serve, but are not ready in the sense of the probe below.
apiVersion: v1
kind: Service
metadata:
  name: gimmal
  labels: {app: gimmal}
spec:
  publishNotReadyAddresses: true
  selector: {app: gimmal}
  ports:
    - {name: client, port: 7700}
---
# One node may be evicted at a time. Two replicas of each partition and two of three voters remain.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gimmal
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: gimmal}
---
# Only nodes reach the ports for nodes, and only the namespace of Prometheus reaches HTTP. Probes are always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gimmal
spec:
  podSelector:
    matchLabels: {app: gimmal}
  ingress:
    - ports: [{port: 7700}, {port: 7702}]
    - ports: [{port: 7703}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
    - ports: [{port: 7701}]
      from:
        - podSelector:
            matchLabels: {app: gimmal}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gimmal
spec:
  serviceName: gimmal-nodes
  replicas: 3
  # The nodes form the cluster together, so they must start at the same time. Updates still replace one node at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: gimmal}
  template:
    metadata:
      labels: {app: gimmal}
    spec:
      terminationGracePeriodSeconds: 20
      automountServiceAccountToken: false
      # Else each Service whose name begins with "gimmal" adds variables with the prefix of the settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: gimmal}
      containers:
        - name: node
          image: gimmal
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: client, containerPort: 7700}
            - {name: peer, containerPort: 7701}
            - {name: pubsub, containerPort: 7702}
            - {name: http, containerPort: 7703}
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The advertised names contain it, so that they resolve in other namespaces too.
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - {name: GIMMAL_LISTEN, value: "0.0.0.0"}
            # The node is named after the first part: its pod.
            - {name: GIMMAL_ADVERTISE, value: "$(POD).gimmal-nodes.$(NAMESPACE).svc"}
            - {name: GIMMAL_HTTP, value: "0.0.0.0:7703"}
            - {name: GIMMAL_HTTP_PASSWORD_FILE, value: /run/secrets/gimmal-http/password}
            - {name: GIMMAL_CLUSTER_KEY_FILE, value: /run/secrets/gimmal/cluster.key}
            - {name: GIMMAL_ACCESS_FILE, value: /run/config/gimmal/access.toml}
            - {name: GIMMAL_EXPECT, value: "3"}
            - name: GIMMAL_JOIN
              value: "gimmal-0.gimmal-nodes.$(NAMESPACE).svc,\
                gimmal-1.gimmal-nodes.$(NAMESPACE).svc,\
                gimmal-2.gimmal-nodes.$(NAMESPACE).svc"
            - {name: GIMMAL_DATA_DIR, value: /data/node}
            - {name: GIMMAL_MAX_MEMORY, value: 512mb}
          # A node has five minutes to start.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          # Ready when the node may be stopped: no partition on it lacks a replica. An update waits for this before it
          # replaces the next node.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Only the event loop is checked: a fenced, loading or waiting node must not be restarted.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            # Whole directories: Kubernetes does not update single files (subPath).
            - {name: key, mountPath: /run/secrets/gimmal, readOnly: true}
            - {name: access, mountPath: /run/config/gimmal, readOnly: true}
            - {name: http, mountPath: /run/secrets/gimmal-http, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: gimmal-cluster-key, defaultMode: 0440}
        - name: access
          configMap: {name: gimmal-access}
        - name: http
          secret: {secretName: gimmal-http, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 4Gi
