{{- $labels := include "gimmal.labels" (list . "node") }}
# The seed of clients, and the names by which new nodes find the others. It is headless, so that a client sees all
# addresses, and can pass over a pod that hangs.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 7700}
    - {name: peer, port: 7701}
    - {name: pubsub, port: 7702}
    - {name: http, port: 7703}
    - {name: read, port: 7704}
---
# Only nodes reach the port for nodes, and only the namespace of Prometheus reaches HTTP. Probes are always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $labels | nindent 6 }}
  ingress:
    - ports: [{port: 7700}, {port: 7702}, {port: 7704}]
    - ports: [{port: 7701}]
      from:
        - podSelector:
            matchLabels: {{- $labels | nindent 14 }}
    - ports: [{port: 7703}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoring.namespace }}}
