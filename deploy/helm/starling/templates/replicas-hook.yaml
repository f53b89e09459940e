{{- /*
A Job that leaves the replica counts without a field manager, so that Helm can take or omit each one. It runs before an upgrade that
changes an owner. It runs before every rollback, because a rollback's hooks were rendered before the current owners were known.
*/}}
{{- $workloads := dict "gateway" .Values.gateway "router" .Values.router }}
{{- range $name, $pool := .Values.workers }}
{{- $_ := set $workloads $name (mergeOverwrite (deepCopy $.Values.workerDefaults) (deepCopy $pool)) }}
{{- end }}

{{- $events := "pre-rollback" }}
{{- $deployments := list }}
{{- $sets := list }}
{{- range $suffix, $values := $workloads }}
{{- $name := include "starling.workloadName" (dict "root" $ "name" $suffix) }}
{{- if include "starling.spansPods" $values }}
{{- $sets = append $sets $name }}
{{- else }}
{{- $deployments = append $deployments $name }}
{{- end }}
{{- if include "starling.replicasChangeOwner" (dict "root" $ "name" $name "values" $values) }}
{{- $events = "pre-upgrade,pre-rollback" }}
{{- end }}
{{- end }}

{{- $name := printf "%s-disown-replicas" (include "starling.fullname" .) }}
{{- $labels := include "starling.labels" . | fromYaml }}
{{- $annotations := dict "helm.sh/hook" $events "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $name "labels" $labels "annotations" $annotations }}
{{- $router := mergeOverwrite (deepCopy .Values.podDefaults) (deepCopy .Values.router) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $metadata | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [deployments], resourceNames: {{ toJson $deployments }}, verbs: [get, patch]}
  {{- with $sets }}
  - {apiGroups: [leaderworkerset.x-k8s.io], resources: [leaderworkersets], resourceNames: {{ toJson . }}, verbs: [get, patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata: {{- merge (dict "annotations" (dict "helm.sh/hook-weight" "1")) $metadata | toYaml | nindent 2 }}
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- merge (dict "app.kubernetes.io/component" "hook") $labels $router.podLabels | toYaml | nindent 8 }}
      {{- with $router.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      serviceAccountName: {{ $name }}
      securityContext: {{- toYaml $router.podSecurityContext | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- range $key := list "priorityClassName" "nodeSelector" "tolerations" }}
      {{- with get ($router.podSpec | default dict) $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with (($router.podSpec).affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
        - name: starling
          image: {{ include "starling.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/opt/starling/bin/starling, disown-replicas]
          args:
            {{- range $deployments }}
            - --deployment={{ . }}
            {{- end }}
            {{- range $sets }}
            - --leader-worker-set={{ . }}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{- toYaml $router.securityContext | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {cpu: "1", memory: 256Mi}
