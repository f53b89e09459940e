{{- with include "starling.autoscaledPools" . | fromYaml }}
{{- $name := printf "%s-planner" (include "starling.fullname" $) }}
{{- if not $.Values.router.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" $ | nindent 4 }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" $ | nindent 4 }}
rules:
  {{- range $workload, $target := . }}
  {{- if hasPrefix "lws/" $target }}
  - apiGroups: [leaderworkerset.x-k8s.io]
    resources: [leaderworkersets/scale]
  {{- else }}
  - apiGroups: [apps]
    resources: [deployments/scale]
  {{- end }}
    resourceNames: [{{ $workload }}]
    verbs: [get, patch]
  {{- end }}
  # The planner deletes the pod that it drained. Pod names are generated, so this rule covers the namespace.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "starling.plannerServiceAccount" $ }}, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
