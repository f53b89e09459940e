{{- if .Values.serviceMonitor.enabled }}
{{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.monitoring) }}
{{- fail "the NetworkPolicy would block Prometheus; add its pods to networkPolicy.monitoring" }}
{{- end }}
{{- $name := printf "%s-metrics" (include "starling.fullname" .) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "starling.labels" . | nindent 4 }}
    app.kubernetes.io/component: metrics
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "starling.selectorLabels" . | nindent 4 }}
  # A pod is an endpoint only of the port whose name it declares.
  ports:
    - {name: http, port: 80, targetPort: http}
    - {name: https, port: 443, targetPort: https}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- merge (include "starling.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "starling.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: metrics
  podTargetLabels: [app.kubernetes.io/component, starling/pool]
  {{- /* The alerts group by job, so each release needs its own. */}}
  {{- $job := dict "targetLabel" "job" "replacement" (printf "%s/%s" .Release.Namespace (include "starling.fullname" .)) | toJson }}
  {{- $scheme := empty .Values.gateway.tlsSecret | ternary "http" "https" }}
  # Gateways have their own endpoint, so that no other pod is sent the API key.
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: drop, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], regex: gateway}
        - {{ $job }}
    - port: {{ $scheme }}
      scheme: {{ $scheme }}
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], regex: gateway}
        - {{ $job }}
      {{- if .Values.gateway.tlsSecret }}
      tlsConfig: {{- toYaml .Values.serviceMonitor.tlsConfig | nindent 8 }}
      {{- end }}
      {{- with .Values.serviceMonitor.apiKeySecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: key}
      {{- end }}
{{- end }}
