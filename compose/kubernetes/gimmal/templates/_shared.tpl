{{/* The labels of one component, which also select its pods. Takes (list $ COMPONENT). */}}
{{- define "gimmal.labels" -}}
app.kubernetes.io/name: gimmal
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name of the headless Service, as it resolves in all namespaces. */}}
{{- define "gimmal.host" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The host names of all nodes, separated by commas. */}}
{{- define "gimmal.podHosts" -}}
{{- range until (int .Values.nodes) }}{{ if . }},{{ end }}{{ $.Release.Name }}-{{ . }}.{{ include "gimmal.host" $ }}{{ end }}
{{- end }}

{{/* The metadata of a pod. Takes (list $ COMPONENT). */}}
{{- define "gimmal.podMetadata" -}}
labels: {{- include "gimmal.labels" . | nindent 2 }}
{{- with (first .).Values.podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* What the specs of all pods have in common. */}}
{{- define "gimmal.pod" -}}
automountServiceAccountToken: false
# Else each Service whose name begins with "gimmal" adds variables with the prefix of the settings.
enableServiceLinks: false
# Else the command is process 1, which ignores SIGTERM while it has no handler for it.
shareProcessNamespace: true
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $field }}: {{- toYaml $value | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "gimmal.container" -}}
image: {{ required "set image to an image that was built from compose/Dockerfile" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The volume with cluster.key and access.toml. Mount it whole: Kubernetes does not update a subPath. */}}
{{- define "gimmal.credentials" -}}
name: credentials
secret: {secretName: {{ .Release.Name }}-nodes, defaultMode: 0440}
{{- end }}

{{/* The environment of a container that runs the commands of an operator. */}}
{{- define "gimmal.operatorEnv" -}}
- {name: GIMMAL_URL, value: {{ include "gimmal.host" . }}}
- {name: GIMMAL_KEY_FILE, value: /etc/gimmal/cluster.key}
{{- end }}

{{/* The spec of a volume claim. Takes a `storage` of the values. */}}
{{- define "gimmal.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ .size }}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/*
Not empty if Helm itself applies what it renders, as it also does within Flux. `helm template` and Argo CD cannot look
into Kubernetes, and call each rendering an installation. A list has a kind even if it has no items.
*/}}
{{- define "gimmal.isHelm" -}}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}yes{{ end }}
{{- end }}

{{/* The commands with which a person creates the cluster. */}}
{{- define "gimmal.initCommands" -}}
kubectl wait --namespace {{ .Release.Namespace }} pod {{ .Release.Name }}-0 --for create --timeout 5m
kubectl wait --namespace {{ .Release.Namespace }} pod {{ .Release.Name }}-0 --for jsonpath=.status.phase=Running --timeout 5m
kubectl exec --namespace {{ .Release.Namespace }} {{ .Release.Name }}-0 -- gimmal init --timeout 300
{{- end }}

{{/*
What to do after a failed installation. A rollout replaces the second pod only when the first is ready, which needs a
cluster, which needs all pods. So all have to begin anew.
*/}}
{{- define "gimmal.afterFailedInstallation" -}}
If there has never been a cluster, because the first installation has failed, remove the pods. Their volumes stay:

    kubectl delete --namespace {{ .Release.Namespace }} statefulset {{ .Release.Name }} --cascade=foreground

Repeat the upgrade with --no-hooks and without --wait. Then create the cluster:
{{ include "gimmal.initCommands" . | nindent 4 }}
{{- end }}
