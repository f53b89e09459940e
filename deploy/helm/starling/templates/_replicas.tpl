{{/*
Helm owns a workload's replica count if `replicas` is a number, and neither the planner nor a HorizontalPodAutoscaler scales the workload.
Otherwise the manifest omits the count, so that neither an upgrade nor a rollback, which replays an old manifest, changes it.
replicas-hook.yaml handles a change of owner.

These templates take `root`, the workload's full `name`, and its `values`.
*/}}

{{/* The count for the manifest. Empty if the manifest has none. */}}
{{- define "starling.replicas" -}}
{{- if not (or .values.autoscale (has (kindOf .values.replicas) (list "invalid" "string")) (include "starling.hasAutoscaler" .)) }}
{{- int .values.replicas }}
{{- else }}
{{- /* Client-side apply, as in Helm 3, resets a field that leaves the manifest. There the field stays, with the live count. */}}
{{- $installed := include "starling.installedWorkload" . | fromJson }}
{{- $mustStay := dig "metadata" "annotations" "starling/replicas-in-manifest" "" $installed }}
{{- range dig "metadata" "managedFields" list $installed }}
{{- if and (eq .operation "Apply") (hasKey (dig "fieldsV1" "f:metadata" "f:annotations" dict .) "f:starling/replicas-in-manifest") }}
{{- $mustStay = false }}
{{- end }}
{{- end }}
{{- if $mustStay }}
{{- int $installed.spec.replicas }}
{{- end }}
{{- end }}
{{- end }}

{{/* Not empty if a HorizontalPodAutoscaler, which KEDA also creates, targets the workload. */}}
{{- define "starling.hasAutoscaler" -}}
{{- $kind := empty (include "starling.spansPods" .values) | ternary "Deployment" "LeaderWorkerSet" }}
{{- range (lookup "autoscaling/v2" "HorizontalPodAutoscaler" .root.Release.Namespace "").items }}
{{- if and (eq .spec.scaleTargetRef.kind $kind) (eq .spec.scaleTargetRef.name $.name) }}true{{ end }}
{{- end }}
{{- end }}

{{/* Not empty if server-side apply would reset the count, or conflict with another field manager. */}}
{{- define "starling.replicasChangeOwner" -}}
{{- $installed := include "starling.installedWorkload" . | fromJson }}
{{- $isInManifest := not (empty (include "starling.replicas" .)) }}
{{- range dig "metadata" "managedFields" list $installed }}
{{- $fields := dig "fieldsV1" "f:spec" dict . }}
{{- /* The manager's name depends on the program that runs Helm, but only that manager sets the chart's labels. */}}
{{- $isHelm := hasKey (dig "fieldsV1" "f:metadata" "f:labels" dict .) "f:app.kubernetes.io/component" }}
{{- if and (hasKey $fields "f:replicas") (ne $isHelm $isInManifest) }}true{{ end }}
{{- end }}
{{- end }}

{{/* The workload in the cluster, as JSON. An empty object before the first install and under `helm template`. */}}
{{- define "starling.installedWorkload" -}}
{{- if not (include "starling.spansPods" .values) }}
{{- lookup "apps/v1" "Deployment" .root.Release.Namespace .name | toJson }}
{{- else if .root.Capabilities.APIVersions.Has "leaderworkerset.x-k8s.io/v1" }}
{{- lookup "leaderworkerset.x-k8s.io/v1" "LeaderWorkerSet" .root.Release.Namespace .name | toJson }}
{{- else }}
{{- dict | toJson }}
{{- end }}
{{- end }}
