{{- if .Values.redis.enabled }}
{{- $labels := include "gimmal.labels" (list . "redis") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-redis
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  sessionAffinity: ClientIP  # each gateway has its own cursors, and a pool continues a scan on any of its connections
  ports:
    - {name: redis, port: 6379}
---
# The gateway stores nothing, and has no access to the secret of the cluster.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-redis
  labels:
    {{- $labels | nindent 4 }}
    gimmal-client: {{ quote .Release.Name }}
spec:
  replicas: {{ .Values.redis.replicas }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata: {{- include "gimmal.podMetadata" (list . "redis") | nindent 6 }}
    spec:
      {{- include "gimmal.pod" . | nindent 6 }}
      containers:
        - name: redis
          {{- include "gimmal.container" . | nindent 10 }}
          args:
            - redis
            - --listen=[::]:6379
            - --password-file=/etc/gimmal/password
            {{- range .Values.redis.args }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: redis, containerPort: 6379}
          env:
            - {name: GIMMAL_URL, value: {{ include "gimmal.host" . }}}
            - {name: GIMMAL_KEY_FILE, value: /etc/gimmal/client.key}
          readinessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 5
          # The Service sends new connections to a pod for a moment after its deletion.
          lifecycle:
            preStop:
              sleep: {seconds: 3}
          resources: {{- toYaml .Values.redis.resources | nindent 12 }}
          volumeMounts:
            - {name: credentials, mountPath: /etc/gimmal, readOnly: true}
      volumes:
        - name: credentials
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ .Release.Name }}-client-redis}
              - secret: {name: {{ .Release.Name }}-redis}
{{- end }}
