# The guide is docs/how-to/kubernetes.md. No value is a secret: `gimmal auth push` creates the Secrets.

# Required: an image from compose/Dockerfile, such as registry.example.org/gimmal:0.8.0.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: [] # such as [{name: registry}]

# At least 3. Before you lower it, drain the nodes with the highest numbers.
nodes: 3

# For each node. Its max_memory is a third of the memory limit, which is also its request unless you set one.
resources:
  requests:
    cpu: 200m # fits a small machine; a busy node needs 1
  limits:
    memory: 1536Mi # a whole number of Mi or Gi

# The volume of each node. Kubernetes refuses to change these values after the installation.
storage:
  size: 4Gi
  className: "" # empty for the default class

# Further settings of the nodes, such as {log_level: debug}: docs/reference/settings.md.
settings: {}

# Nodes always prefer different machines. With this, they also have to be spread evenly over at least three zones.
# More than three nodes then need Kubernetes 1.35, which tells a pod its zone.
spreadOverZones: false

# For all pods of the chart.
nodeSelector: {}
tolerations: []
podAnnotations: {}
podSecurityContext: # set the three ids to null where the platform assigns them
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}

# The gateway for Redis clients. It uses the credentials of the client "redis".
redis:
  enabled: false
  replicas: 1
  args: [] # further options of `gimmal redis`, such as [--cache=1]
  resources:
    requests: {cpu: 100m}
    limits: {memory: 512Mi}

monitoring:
  enabled: false # a PodMonitor, for the Prometheus Operator
  alerts: true # with it, a PrometheusRule. One covers all releases that a Prometheus scrapes
  labels: {} # those by which your Prometheus selects both
  namespace: monitoring # the only one that may reach the metrics and the live page

backup:
  enabled: false
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  keep: 7 # the volume needs room for one more
  consistent: true # writes pause for a moment, so that the backup is one instant
  storage:
    size: 4Gi
    className: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}

# For a recovery: the pods mount their volumes, but run no nodes.
stopped: false
