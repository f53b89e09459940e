{{- if .Values.networkPolicy.enabled }}
{{- $fullname := include "starling.fullname" . }}
{{- $ports := .Values.ports }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $fullname }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "starling.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "starling.selectorLabels" . | nindent 14 }}
      ports:
        - {port: {{ $ports.cluster }}, protocol: UDP}
        - {port: {{ $ports.cluster }}, protocol: TCP}
    - from:
        - podSelector:
            matchLabels:
              {{- include "starling.selectorLabels" . | nindent 14 }}
              app.kubernetes.io/component: worker
      ports:
        - {port: {{ $ports.kv }}, protocol: TCP}
        {{- with .Values.networkPolicy.workerPorts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        - {port: {{ $ports.http }}, protocol: TCP}
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $fullname }}-gateway
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "starling.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: gateway
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: {{ $ports.http }}, protocol: TCP}
      {{- with .Values.networkPolicy.clients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- range $name, $pool := .Values.workers }}
{{- if include "starling.spansPods" (mergeOverwrite (deepCopy $.Values.workerDefaults) (deepCopy $pool)) }}
{{- $selector := merge (include "starling.selectorLabels" $ | fromYaml) (dict "starling/pool" $name) }}
---
# The ranks of an engine connect to each other on ports that they choose.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "starling.workloadName" (dict "root" $ "name" $name) }}
  labels: {{- include "starling.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- toYaml $selector | nindent 14 }}
{{- end }}
{{- end }}
{{- end }}
