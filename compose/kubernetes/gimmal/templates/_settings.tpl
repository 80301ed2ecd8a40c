{{/* A whole number of Mi or Gi, in Mi. */}}
{{- define "gimmal.mebibytes" -}}
{{- mul (regexFind "[0-9]+" .) (ternary 1024 1 (hasSuffix "Gi" .)) }}
{{- end }}

{{/*
A third of the memory limit: docs/how-to/memory.md. The chart of 0.7.0 gave half of it, and nodes that have stored so
much would refuse writes with less. So an upgrade lowers max_memory only if it lowers the limit.
*/}}
{{- define "gimmal.maxMemory" -}}
{{- $limit := include "gimmal.mebibytes" .Values.resources.limits.memory | int }}
{{- if lt $limit 256 }}
{{- fail "resources.limits.memory must be at least 256Mi" }}
{{- end }}
{{- $maxMemory := div $limit 3 }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- range $container := dig "spec" "template" "spec" "containers" list $running }}
{{- $runningLimit := dig "resources" "limits" "memory" "0Mi" $container | include "gimmal.mebibytes" | int }}
{{- range $container.env }}
{{- if and (eq .name "GIMMAL_MAX_MEMORY") (ge $limit $runningLimit) }}
{{- $maxMemory = max $maxMemory (trimSuffix "mb" .value | int) }}
{{- end }}
{{- end }}
{{- end }}
{{- $maxMemory }}mb
{{- end }}

{{/* The settings of a node that the chart decides, as environment variables. */}}
{{- define "gimmal.ownSettings" -}}
- name: GIMMAL_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
# The cluster table spreads a new address at once, whereas DNS caches would keep the old address of a name.
- name: GIMMAL_ADVERTISE
  valueFrom:
    fieldRef: {fieldPath: status.podIP}
{{- if .Values.spreadOverZones }}
{{- if and (gt (int .Values.nodes) 3) (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail "spreadOverZones with more than 3 nodes needs Kubernetes 1.35: nodes that do not know their zones may put two replicas into one" }}
{{- end }}
- name: GIMMAL_ZONE
  valueFrom:
    fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
{{- end }}
{{- range list "expect" "join" }}
- name: GIMMAL_{{ upper . }}
  valueFrom:
    configMapKeyRef: {name: {{ $.Release.Name }}-members, key: {{ . }}}
{{- end }}
- {name: GIMMAL_LISTEN, value: "[::]"}
- {name: GIMMAL_HTTP, value: "[::]:7703"}
- {name: GIMMAL_HTTP_PASSWORD_FILE, value: /etc/gimmal-http/password}
- {name: GIMMAL_CLUSTER_KEY_FILE, value: /etc/gimmal/cluster.key}
- {name: GIMMAL_ACCESS_FILE, value: /etc/gimmal/access.toml}
- {name: GIMMAL_DATA_DIR, value: /data/node}
- {name: GIMMAL_MAX_MEMORY, value: {{ include "gimmal.maxMemory" . }}}
# For commands in `kubectl exec`.
- {name: GIMMAL_URL, value: "127.0.0.1:7700"}
{{- end }}

{{/* Those, and the `settings` of the values. */}}
{{- define "gimmal.settings" -}}
{{- $own := include "gimmal.ownSettings" . }}
{{- $own }}
{{- range $name, $value := .Values.settings }}
{{- $variable := print "GIMMAL_" (upper $name) }}
{{- range fromYamlArray $own }}
{{- if eq .name $variable }}
{{- fail (printf "remove settings.%s: the chart derives it from its other values" $name) }}
{{- end }}
{{- end }}
{{- if and (eq $variable "GIMMAL_READ_PORT") (not (kindIs "invalid" $value)) (ne (toString $value) "off") }}
{{- fail "settings.read_port can only be \"off\", in quotes: the network policy admits the port 7704" }}
{{- end }}
{{- if not (kindIs "invalid" $value) }}
{{- /* Without toJson, a million would become 1e+06. */}}
- {name: {{ $variable }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
{{- end }}
{{- end }}
{{- end }}
