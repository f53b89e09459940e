{{/*
A group of identical nodes and its disruption budget. Arguments:
  root    the chart's context
  role    gateway, router or worker
  name    the suffix of the workload's name
  values  the group's values, which override podDefaults
*/}}
{{- define "starling.workload" -}}
{{- $name := include "starling.workloadName" . }}
{{- /* A node is named after its pod. Node names have at most 48 characters, of which a Deployment adds 17. */}}
{{- if gt (len $name) 31 }}
{{- fail (printf "the name %s is longer than 31 characters; shorten the release or pool name" $name) }}
{{- end }}
{{- $values := mergeOverwrite (deepCopy .root.Values.podDefaults) (deepCopy .values) }}
{{- $selector := include "starling.selectorLabels" .root | fromYaml }}
{{- $_ := set $selector "app.kubernetes.io/component" .role }}
{{- if eq .role "worker" }}
{{- $_ := set $selector "starling/pool" .name }}
{{- end }}
{{- $labels := merge (include "starling.labels" .root | fromYaml) $selector }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- /* Without the field, an upgrade keeps the planner's count. */}}
  {{- if not $values.autoscale }}
  replicas: {{ $values.replicas }}
  {{- end }}
  progressDeadlineSeconds: {{ add $values.startupTimeoutSeconds 600 }}
  {{- with $values.strategy }}
  strategy: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (dict) $labels $values.podLabels | toYaml | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "starling.podSpec" (dict "root" .root "role" .role "values" $values "selector" $selector) | nindent 6 }}
{{- if not (kindIs "invalid" $values.maxUnavailable) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  maxUnavailable: {{ $values.maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
{{- end }}
{{- end }}
