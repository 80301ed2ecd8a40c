{{- if .Values.monitoring.enabled }}
{{- $labels := merge (dict) .Values.monitoring.labels (include "gimmal.labels" (list . "monitoring") | fromYaml) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "gimmal.labels" (list . "node") | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      basicAuth:
        username: {name: {{ .Release.Name }}-http, key: username}
        password: {name: {{ .Release.Name }}-http, key: password}
      relabelings:
        # The alerts expect one job for each cluster, with a name that begins with "gimmal".
        - {action: replace, targetLabel: job, replacement: gimmal/{{ .Release.Namespace }}/{{ .Release.Name }}}
        # The default is the address, which changes with each new pod.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "alerts.yaml" | nindent 2 }}
{{- end }}
{{- end }}
