# Every node joins the cluster through the routers.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "starling.fullname" . }}-seeds
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "starling.selectorLabels" . | nindent 4 }}
    app.kubernetes.io/component: router
  ports:
    - {name: links, port: {{ .Values.ports.cluster }}}
{{- $values := mergeOverwrite (include "starling.plannerValues" . | fromYaml) (deepCopy .Values.router) }}
{{- include "starling.workload" (dict "root" . "role" "router" "name" "router" "values" $values) }}
{{- with .Values.stateVolume }}
{{- /* A data directory admits one node at a time. */}}
{{- $state := dict "replicas" 1 "maxUnavailable" 1 "strategy" (dict "type" "Recreate") "dataVolume" . }}
{{- include "starling.workload" (dict "root" $ "role" "router" "name" "state" "values" (mergeOverwrite $values $state)) }}
{{- end }}
