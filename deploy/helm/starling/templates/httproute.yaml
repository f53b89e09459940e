{{- $route := .Values.gateway.httpRoute | default dict }}
{{- if $route.parentRefs }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ include "starling.fullname" . }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  parentRefs: {{- toYaml $route.parentRefs | nindent 4 }}
  {{- with $route.hostnames }}
  hostnames: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    # Leaves out /metrics, which needs no API key, and /admin.
    - matches:
        - path: {type: PathPrefix, value: /v1}
      backendRefs:
        - {name: {{ include "starling.fullname" . }}, port: {{ .Values.gateway.service.port }}}
      # A proxy's default timeout, such as Envoy's 15 s, would cut long responses.
      timeouts: {request: 0s}
{{- end }}
