{{- range $name, $pool := .Values.workers }}
{{- $values := mergeOverwrite (deepCopy $.Values.workerDefaults) (deepCopy $pool) }}
{{- include "starling.workload" (dict "root" $ "role" "worker" "name" $name "values" $values) }}
{{- end }}
