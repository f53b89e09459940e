{{/*
A set of identical nodes and its disruption budget. Arguments:
  root    the chart's context
  role    gateway, router or worker
  name    the suffix of the workload's name
  values  the set's values, which override podDefaults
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
{{- $pod := dict "root" .root "role" .role "name" $name "values" $values "selector" $selector "labels" $labels }}
---
{{- if include "starling.spansPods" $values }}
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- if not $values.autoscale }}
  replicas: {{ $values.replicas }}
  {{- end }}
  {{- with $values.strategy }}
  rolloutStrategy: {{- toYaml . | nindent 4 }}
  {{- end }}
  # The leader is not ready until all ranks run.
  startupPolicy: LeaderCreated
  leaderWorkerTemplate:
    size: {{ $values.groupSize }}
    # The nodes restart their ranks together, which keeps the other pods and their downloaded models.
    restartPolicy: None
    workerTemplate:
      {{- include "starling.podTemplate" $pod | nindent 6 }}
{{- else }}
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
    {{- include "starling.podTemplate" $pod | nindent 4 }}
{{- end }}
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

{{- define "starling.podTemplate" -}}
metadata:
  labels: {{- merge (dict) .labels .values.podLabels | toYaml | nindent 4 }}
  {{- with .values.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "starling.podSpec" . | nindent 2 }}
{{- end }}
