{{/* A YAML map from the name of each autoscaled workload to its item in --planner-deployments. */}}
{{- define "starling.autoscaledPools" -}}
{{- range $name, $pool := .Values.workers }}
{{- $values := mergeOverwrite (deepCopy $.Values.workerDefaults) (deepCopy $pool) }}
{{- if $values.autoscale }}
{{- $deployment := include "starling.workloadName" (dict "root" $ "name" $name) }}
{{- $model := required (printf "workers.%s.autoscale requires workers.%s.model" $name $name) $values.model }}
{{- $prefix := empty (include "starling.spansPods" $values) | ternary "" "lws/" }}
{{ $deployment }}: {{ printf "%s%s:%s=%s" $prefix $deployment $values.role $model | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- define "starling.plannerServiceAccount" -}}
{{ .Values.router.serviceAccountName | default (printf "%s-planner" (include "starling.fullname" .)) }}
{{- end }}

{{/* The values that autoscaling adds to those of the routers. */}}
{{- define "starling.plannerValues" -}}
{{- with include "starling.autoscaledPools" . | fromYaml }}
serviceAccountName: {{ include "starling.plannerServiceAccount" $ }}
settings:
  planner: act
  planner-deployments: {{ values . | sortAlpha | toJson }}
  planner-min-replicas: {{ toJson $.Values.autoscaling.minReplicas }}
  planner-max-replicas: {{ toJson $.Values.autoscaling.maxReplicas }}
  planner-ttft-ms: {{ toJson $.Values.autoscaling.ttftMs }}
  planner-itl-ms: {{ toJson $.Values.autoscaling.itlMs }}
  planner-idle-timeout-secs: {{ toJson $.Values.autoscaling.idleTimeoutSeconds }}
{{- end }}
{{- end }}
