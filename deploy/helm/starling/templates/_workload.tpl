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
{{- $_ := set $selector "app.kubernetes.io/component" (eq .role "worker" | ternary .role .name) }}
{{- if eq .role "worker" }}
{{- $_ := set $selector "starling/pool" .name }}
{{- end }}
{{- $labels := merge (include "starling.labels" .root | fromYaml) $selector }}
{{- $pod := dict "root" .root "role" .role "name" $name "values" $values "selector" $selector "labels" $labels }}
{{- $replicas := include "starling.replicas" $pod }}
---
{{- if include "starling.spansPods" $values }}
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
  {{- if $replicas }}
  annotations: {starling/replicas-in-manifest: "true"}
  {{- end }}
spec:
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  rolloutStrategy: {{- include "starling.strategy" $pod | nindent 4 }}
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
  {{- if $replicas }}
  annotations: {starling/replicas-in-manifest: "true"}
  {{- end }}
spec:
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  # Peers and load balancers learn of a new pod before an old one stops.
  minReadySeconds: 5
  # A new pod may wait for the GPU of a draining pod, and then for its image.
  progressDeadlineSeconds: {{ add (include "starling.gracePeriod" $values) 600 $values.startupTimeoutSeconds }}
  strategy: {{- include "starling.strategy" $pod | nindent 4 }}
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

{{/* The update strategy. The two kinds of workload name the same parameters differently, and either name is accepted. */}}
{{- define "starling.strategy" -}}
{{- $strategy := .values.strategy | default dict }}
{{- $spansPods := include "starling.spansPods" .values }}
{{- if eq (get $strategy "type") "Recreate" }}
{{- if $spansPods }}
{{- fail (printf "strategy.type of %s cannot be Recreate with groupSize; set strategy.rollingUpdate.maxUnavailable to 100%%" .name) }}
{{- end -}}
type: Recreate
{{- else }}
{{- $given := $strategy.rollingUpdateConfiguration | default $strategy.rollingUpdate | default dict }}
{{- $hasNoSurge := has (toString $given.maxSurge) (list "0" "0%") }}
{{- $defaults := dict "maxSurge" "25%" "maxUnavailable" (ternary 1 0 $hasNoSurge) -}}
type: RollingUpdate
{{ empty $spansPods | ternary "rollingUpdate" "rollingUpdateConfiguration" }}: {{ mergeOverwrite $defaults $given | toJson }}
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
