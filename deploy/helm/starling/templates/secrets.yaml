{{- if not .Values.clusterKey.existingSecret }}
{{- $name := printf "%s-cluster-key" (include "starling.fullname" .) }}
{{- $generated := printf "starling cluster key v1\n%s\n" (randBytes 32 | sha256sum) | b64enc }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
data:
  cluster.key: {{ include "starling.installedSecret" (dict "root" . "name" $name "entry" "cluster.key") | default $generated }}
{{- end }}
{{- if and .Values.apiKeys.enabled (not .Values.apiKeys.existingSecret) }}
{{- $name := printf "%s-api-keys" (include "starling.fullname" .) }}
{{- $generated := printf "%s scopes=view\n" (randAlphaNum 40) | b64enc }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
data:
  api-keys: {{ include "starling.installedSecret" (dict "root" . "name" $name "entry" "api-keys") | default $generated }}
{{- end }}
