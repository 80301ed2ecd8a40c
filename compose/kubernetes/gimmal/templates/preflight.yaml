{{- range $action := list "upgrade" "rollback" }}
---
# Kubernetes would stop a second node while one is down, and remove nodes that have data. If this Job fails, Helm changes
# nothing. --no-hooks skips it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-pre-{{ $action }}
  labels: {{- include "gimmal.labels" (list $ "preflight") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-{{ $action }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata: {{- include "gimmal.podMetadata" (list $ "preflight") | nindent 6 }}
    spec:
      {{- include "gimmal.pod" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: preflight
          {{- include "gimmal.container" $ | nindent 10 }}
          command:
            - sh
            - -c
            - |
              gimmal "$@" && exit
              echo 'Nothing was changed. To force the {{ $action }}, repeat it with --no-hooks.'
              {{- if eq $action "rollback" }}
              echo 'Otherwise withdraw it, because Helm keeps it pending and would refuse all upgrades:'
              echo 'kubectl delete secret --selector owner=helm,name={{ $.Release.Name }},status=pending-rollback --namespace {{ $.Release.Namespace }}'
              {{- end }}
              exit 1
            - sh
          args:
            - preflight
            - --wait=10
            {{- range until (int $.Values.nodes) }}
            - --keep={{ $.Release.Name }}-{{ . }}
            {{- end }}
            {{- if eq $action "rollback" }}
            # A node that cannot start is the usual reason for a rollback.
            - --only-removals
            {{- end }}
          env: {{- include "gimmal.operatorEnv" $ | nindent 12 }}
          resources:
            requests: {cpu: 100m}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: credentials, mountPath: /etc/gimmal, readOnly: true}
      volumes:
        - {{- include "gimmal.credentials" $ | nindent 10 }}
{{- end }}
