{{/* A node's flags. The chart's own take precedence, because ports, volumes and probes depend on them. */}}
{{- define "starling.nodeFlags" -}}
{{- $chart := .root.Values }}
{{- $flags := dict
  "name" "$(POD_NAME)"
  "role" .role
  "seeds" (printf "%s-seeds:%d" (include "starling.fullname" .root) (int $chart.ports.cluster))
  "bind" (printf "[$(POD_IP)]:%d" (int $chart.ports.cluster))
  "http" (printf "%s:%d" $chart.httpHost (int $chart.ports.http))
  "key-file" "/etc/starling/cluster/cluster.key"
  "drain-timeout-secs" .values.drainTimeoutSeconds
}}
{{- if and $chart.apiKeys.enabled (eq .role "gateway") }}
{{- $_ := set $flags "api-keys-file" "/etc/starling/api/api-keys" }}
{{- end }}
{{- if not $chart.apiKeys.enabled }}
{{- $_ := set $flags "allow-unauthenticated" true }}
{{- end }}
{{- if .values.tlsSecret }}
{{- $_ := set $flags "tls-cert-file" "/etc/starling/tls/tls.crt" }}
{{- $_ := set $flags "tls-key-file" "/etc/starling/tls/tls.key" }}
{{- end }}
{{- if eq .role "worker" }}
{{- $_ := set $flags "worker-role" .values.role }}
{{- $_ := set $flags "kv-port" $chart.ports.kv }}
{{- if .values.engine.command }}
{{- $_ := set $flags "engine-start-timeout-secs" .values.startupTimeoutSeconds }}
{{- end }}
{{- with .values.engine.urls }}
{{- include "starling.checkUrls" $ }}
{{- $_ := set $flags "engine-url" . }}
{{- end }}
{{- with .values.model }}
{{- $_ := set $flags "served-model-name" . }}
{{- end }}
{{- end }}
{{- if include "starling.spansPods" .values }}
{{- if not .values.engine.command }}
{{- fail (printf "groupSize of %s requires engine.command" .name) }}
{{- end }}
{{- $_ := set $flags "engine-group" (printf "%s-$(GROUP_INDEX)" .name) }}
{{- $_ := set $flags "engine-group-size" .values.groupSize }}
{{- $_ := set $flags "engine-group-rank" "$(GROUP_RANK)" }}
{{- end }}
{{- $settings := mergeOverwrite (deepCopy $chart.settings) .values.settings }}
{{- $labels := $settings.label | default list | join "," }}
{{- /* The flag overrides the variable, so it must repeat it. */}}
{{- range .values.env }}
{{- if and (eq .name "STARLING_LABEL") (not $labels) }}
{{- $labels = "$(STARLING_LABEL)" }}
{{- end }}
{{- end }}
{{- /* A pod without the state volume would lose the changes that it acknowledges as the writer. */}}
{{- $writer := ternary "writer=yes" "writer=no" (hasKey .values "dataVolume") }}
{{- /* After all pods are replaced, only the state pod knows which weights to serve. */}}
{{- $wait := ternary "wait-for-writer=yes" "" (and (eq .role "worker") (not (empty $chart.stateVolume))) }}
{{- $_ := set $settings "label" (compact (list $labels $writer $wait)) }}
{{- /* A gateway would lose the batches in its data directory with its pod. */}}
{{- if and (eq .role "gateway") (not (hasKey $settings "actor-store")) (not (hasKey $settings "batch-store-size")) }}
{{- $_ := set $settings "batch-store-size" 0 }}
{{- end }}
{{- range $name, $_ := $flags }}
{{- if hasKey $settings $name }}
{{- fail (printf "the chart sets --%s; remove it from settings and see values.yaml" $name) }}
{{- end }}
{{- end }}
{{- include "starling.flags" (merge $flags $settings) }}
{{- end }}

{{/* Rejects the values that a pool in front of running servers cannot honor. */}}
{{- define "starling.checkUrls" -}}
{{- $engine := .values.engine }}
{{- if or $engine.image $engine.command }}
{{- fail (printf "engine.urls of %s names servers that already run; remove engine.image and engine.command" .name) }}
{{- end }}
{{- if .values.autoscale }}
{{- fail (printf "the replicas of %s add no servers to engine.urls; remove autoscale, and scale the servers" .name) }}
{{- end }}
{{- /* Only nodes with a list agree on who serves a server. */}}
{{- $isList := or (gt (len $engine.urls) 1) (hasPrefix "dns+" (first $engine.urls)) }}
{{- if and (not $isList) (gt (int .values.replicas) 1) }}
{{- fail (printf "each replica of %s would count the one server in engine.urls; prefix its URL with dns+, or run one replica" .name) }}
{{- end }}
{{- end }}

{{/* A node exits at most 30 s after its drain timeout. */}}
{{- define "starling.gracePeriod" -}}
{{ add .drainTimeoutSeconds 35 }}
{{- end }}

{{/* Merges `podSpec` into the chart's own spec. Objects merge by key, and lists of named items by name. */}}
{{- define "starling.podSpec" -}}
{{- $spec := include "starling.basePodSpec" . | fromYaml }}
{{- with $spec.Error }}
{{- fail . }}
{{- end }}
{{- include "starling.mergeInto" (list $spec (.values.podSpec | default dict)) }}
{{- toYaml $spec }}
{{- end }}

{{- define "starling.mergeInto" -}}
{{- $target := first . }}
{{- range $key, $value := last . }}
{{- $current := get $target $key }}
{{- if and (kindIs "map" $current) (kindIs "map" $value) }}
{{- include "starling.mergeInto" (list $current $value) }}
{{- else if and $current (has $key (list "containers" "initContainers" "volumes" "env" "ports" "volumeMounts" "imagePullSecrets")) }}
{{- $id := eq $key "volumeMounts" | ternary "mountPath" "name" }}
{{- $own := dict }}
{{- range $current }}
{{- $_ := set $own (get . $id) . }}
{{- end }}
{{- range $item := $value }}
{{- with get $own (get $item $id) }}
{{- include "starling.mergeInto" (list . $item) }}
{{- else }}
{{- $current = append $current $item }}
{{- end }}
{{- end }}
{{- $_ := set $target $key $current }}
{{- else }}
{{- $_ := set $target $key $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "starling.basePodSpec" -}}
{{- $chart := .root.Values }}
{{- $fullname := include "starling.fullname" .root }}
{{- $values := .values }}
{{- $isWorker := eq .role "worker" }}
{{- $hasApiKeys := and $chart.apiKeys.enabled (eq .role "gateway") }}
{{- $engine := $values.engine | default dict }}
{{- $scheme := empty $values.tlsSecret | ternary "http" "https" -}}
# Service links such as STARLING_PORT and VLLM_PORT would be read as settings.
enableServiceLinks: false
automountServiceAccountToken: {{ not (empty $values.serviceAccountName) }}
terminationGracePeriodSeconds: {{ include "starling.gracePeriod" $values }}
# As process 1, a node would lose a SIGTERM that precedes its signal handler, and run for the whole grace period. The pause container
# takes that place, and also reaps the subprocesses of a crashed engine.
shareProcessNamespace: true
securityContext: {{- toYaml $values.podSecurityContext | nindent 2 }}
{{- with $chart.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- toYaml .selector | nindent 8 }}
{{- if $engine.image }}
initContainers:
  - name: install
    image: {{ include "starling.image" .root | quote }}
    imagePullPolicy: {{ $chart.image.pullPolicy }}
    command: [cp, -R, /opt/starling/bin, /opt/starling/python, /opt/starling/ucx, /mnt/starling]
    securityContext: {{- toYaml $values.securityContext | nindent 6 }}
    resources:
      requests: {cpu: 100m, memory: 128Mi}
      limits: {cpu: "1", memory: 128Mi}
    volumeMounts:
      - {name: starling, mountPath: /mnt/starling}
{{- end }}
containers:
  - name: starling
    {{- if $engine.image }}
    image: {{ $engine.image | quote }}
    {{- else }}
    image: {{ include "starling.image" .root | quote }}
    imagePullPolicy: {{ $chart.image.pullPolicy }}
    {{- end }}
    command: [/opt/starling/bin/starling, join]
    args:
      {{- include "starling.nodeFlags" . | trim | nindent 6 }}
      {{- with $engine.command }}
      - "--"
      {{- toYaml . | nindent 6 }}
      {{- end }}
    env:
      - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
      {{- if include "starling.spansPods" $values }}
      - {name: GROUP_INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['leaderworkerset.sigs.k8s.io/group-index']"}}}
      - {name: GROUP_RANK, valueFrom: {fieldRef: {fieldPath: "metadata.labels['leaderworkerset.sigs.k8s.io/worker-index']"}}}
      {{- end }}
      {{- /* STARLING_DATA_DIR also lets `kubectl exec` run admin commands. PyTorch needs USER if the image lacks the user. */}}
      {{- $env := dict "STARLING_DATA_DIR" "/var/lib/starling" }}
      {{- if $isWorker }}
      {{- $env = merge $env (dict "HOME" "/var/cache/starling" "USER" "starling") }}
      {{- end }}
      {{- if $engine.image }}
      {{- $_ := set $env "PYTHONPATH" "/opt/starling/python" }}
      {{- end }}
      {{- range $values.env }}
      {{- $_ := unset $env .name }}
      {{- end }}
      {{- range $name, $value := $env }}
      - {name: {{ $name }}, value: {{ $value }}}
      {{- end }}
      {{- with $values.env }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    {{- with $values.envFrom }}
    envFrom: {{- toYaml . | nindent 6 }}
    {{- end }}
    ports:
      - {name: {{ $scheme }}, containerPort: {{ $chart.ports.http }}}
      - {name: gossip, containerPort: {{ $chart.ports.cluster }}, protocol: UDP}
      - {name: links, containerPort: {{ $chart.ports.cluster }}, protocol: TCP}
      {{- if $isWorker }}
      - {name: kv, containerPort: {{ $chart.ports.kv }}}
      {{- end }}
    {{- /* A restart does not help a pod whose servers run elsewhere and are not up. */}}
    startupProbe:
      httpGet: {path: {{ empty $engine.urls | ternary "/ready" "/live" }}, port: {{ $scheme }}, scheme: {{ upper $scheme }}}
      periodSeconds: 2
      timeoutSeconds: 2
      failureThreshold: {{ div (add1 $values.startupTimeoutSeconds) 2 }}
    readinessProbe:
      httpGet: {path: /ready, port: {{ $scheme }}, scheme: {{ upper $scheme }}}
      periodSeconds: 2
      timeoutSeconds: 2
    livenessProbe:
      httpGet: {path: /live, port: {{ $scheme }}, scheme: {{ upper $scheme }}}
      periodSeconds: 10
      timeoutSeconds: 5
      failureThreshold: 6
    terminationMessagePolicy: FallbackToLogsOnError
    securityContext: {{- toYaml $values.securityContext | nindent 6 }}
    resources: {{- toYaml $values.resources | nindent 6 }}
    volumeMounts:
      - {name: data, mountPath: /var/lib/starling}
      - {name: tmp, mountPath: /tmp}
      - {name: cluster-key, mountPath: /etc/starling/cluster, readOnly: true}
      {{- if $hasApiKeys }}
      - {name: api-keys, mountPath: /etc/starling/api, readOnly: true}
      {{- end }}
      {{- if $values.tlsSecret }}
      - {name: tls, mountPath: /etc/starling/tls, readOnly: true}
      {{- end }}
      {{- if $isWorker }}
      - {name: cache, mountPath: /var/cache/starling}
      - {name: shm, mountPath: /dev/shm}
      {{- end }}
      {{- if $engine.image }}
      - {name: starling, mountPath: /opt/starling, readOnly: true}
      {{- end }}
      {{- with $values.volumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - name: data
    {{- $values.dataVolume | default (dict "emptyDir" dict) | toYaml | nindent 4 }}
  - {name: tmp, emptyDir: {}}
  - name: cluster-key
    secret: {secretName: {{ $chart.clusterKey.existingSecret | default (printf "%s-cluster-key" $fullname) | quote }}, defaultMode: 0440}
  {{- if $hasApiKeys }}
  - name: api-keys
    secret: {secretName: {{ $chart.apiKeys.existingSecret | default (printf "%s-api-keys" $fullname) | quote }}, defaultMode: 0440}
  {{- end }}
  {{- with $values.tlsSecret }}
  - name: tls
    secret: {secretName: {{ quote . }}, defaultMode: 0440}
  {{- end }}
  {{- if $isWorker }}
  - name: cache
    {{- $values.cacheVolume | default (dict "emptyDir" dict) | toYaml | nindent 4 }}
  - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ $values.sharedMemory }}}}
  {{- end }}
  {{- if $engine.image }}
  - {name: starling, emptyDir: {}}
  {{- end }}
  {{- with $values.volumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
