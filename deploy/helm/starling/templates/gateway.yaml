{{- $scheme := empty .Values.gateway.tlsSecret | ternary "http" "https" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "starling.fullname" . }}
  labels: {{- include "starling.labels" . | nindent 4 }}
  {{- with .Values.gateway.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector:
    {{- include "starling.selectorLabels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - {name: {{ $scheme }}, port: {{ .Values.gateway.service.port }}, targetPort: {{ $scheme }}}
{{- include "starling.workload" (dict "root" . "role" "gateway" "name" "gateway" "values" .Values.gateway) }}
