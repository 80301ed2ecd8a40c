{{- define "gimmal.backupContainer" -}}
{{ include "gimmal.container" . }}
workingDir: /backups
env: {{- include "gimmal.operatorEnv" . | nindent 2 }}
resources: {{- toYaml .Values.backup.resources | nindent 2 }}
volumeMounts:
  - {name: files, mountPath: /backups}
  - {name: credentials, mountPath: /etc/gimmal, readOnly: true}
{{- end }}

{{- if .Values.backup.enabled }}
{{- $labels := include "gimmal.labels" (list . "backups") }}
# An idle pod with the volume of the backups, in which operators list, copy and restore them. Also, many storage classes
# bind a claim only when a pod uses it, so `helm --wait` would otherwise wait for the first backup.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-backups
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-backups
  podManagementPolicy: Parallel # else a rollback does not replace a pod that cannot start
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata: {{- include "gimmal.podMetadata" (list . "backups") | nindent 6 }}
    spec:
      {{- include "gimmal.pod" . | nindent 6 }}
      containers:
        - name: backups
          {{- include "gimmal.backupContainer" . | nindent 10 }}
          command: [sleep, infinity]
      volumes:
        - {{- include "gimmal.credentials" . | nindent 10 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: files}
      spec: {{- include "gimmal.claim" .Values.backup.storage | nindent 8 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- include "gimmal.labels" (list . "backup-job") | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  timeZone: {{ quote .Values.backup.timeZone }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that cannot start must not hold up all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata: {{- include "gimmal.podMetadata" (list . "backup-job") | nindent 10 }}
        spec:
          {{- include "gimmal.pod" . | nindent 10 }}
          restartPolicy: Never
          # Two pods can share the volume only on one machine.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {{- $labels | nindent 22 }}
          containers:
            - name: backup
              {{- include "gimmal.backupContainer" . | nindent 14 }}
              command:
                - sh
                - -c
                - | {{- .Files.Get "backup.sh" | trim | nindent 18 }}
                - backup.sh
                - {{ quote .Values.backup.keep }}
                {{- if .Values.backup.consistent }}
                - --consistent
                {{- else }}
                - --no-consistent
                {{- end }}
          volumes:
            - {{- include "gimmal.credentials" . | nindent 14 }}
            - name: files
              persistentVolumeClaim: {claimName: files-{{ .Release.Name }}-backups-0}
{{- end }}
