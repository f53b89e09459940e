{{- define "starling.fullname" -}}
{{- contains .Chart.Name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) -}}
{{- end }}

{{/* The name of a Deployment. Takes `root` and `name`: gateway, router or a pool's name. */}}
{{- define "starling.workloadName" -}}
{{ include "starling.fullname" .root }}-{{ .name }}
{{- end }}

{{/* Not empty if the values are those of a pool whose engines span several pods. */}}
{{- define "starling.spansPods" -}}
{{- if gt (int .groupSize) 1 }}true{{ end -}}
{{- end }}

{{- define "starling.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "starling.selectorLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "starling.labels" -}}
{{ include "starling.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Converts a map of settings to a YAML list of flags. */}}
{{- define "starling.flags" -}}
{{- range $name, $value := . }}
{{- if kindIs "slice" $value }}
- {{ printf "--%s=%s" $name (join "," $value) | quote }}
{{- else if kindIs "string" $value }}
- {{ printf "--%s=%s" $name $value | quote }}
{{- else if kindIs "bool" $value }}
- {{ printf "--%s=%s" $name (ternary "on" "off" $value) | quote }}
{{- else if not (kindIs "invalid" $value) }}
{{- /* toJson keeps large numbers out of scientific notation. */}}
- {{ printf "--%s=%s" $name (toJson $value) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* Returns an entry of an installed Secret, base64-encoded, so that an upgrade keeps a generated key. */}}
{{- define "starling.installedSecret" -}}
{{- lookup "v1" "Secret" .root.Release.Namespace .name | dig "data" .entry "" -}}
{{- end }}
