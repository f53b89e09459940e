# See docs/guides/operate/kubernetes.md. The files in examples/ define worker pools.

image:
  # An image built from the Dockerfile.
  repository: starling
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Flags of every node, without the leading dashes; see docs/reference/settings.md.
settings:
  log: json

clusterKey:
  # A Secret with the entry cluster.key, from `starling keys new`. If empty, the chart generates one.
  existingSecret: ""

apiKeys:
  # If false, the gateways serve anyone who can reach them.
  enabled: true
  # A Secret with the entry api-keys, which only gateways mount; see docs/guides/operate/tenants.md. If empty, the chart generates one with a single key.
  existingSecret: ""

ports:
  # Gossip (UDP) and links (TCP).
  cluster: 7400
  # KV transfer over TCP.
  kv: 7401
  # The API on gateways; probes and metrics on every node.
  http: 8000
# Accepts IPv4 and IPv6. Use 0.0.0.0 on machines that boot with ipv6.disable=1.
httpHost: "[::]"

# Each of gateway, router and workers.NAME accepts every key of podDefaults.
podDefaults:
  settings: {}
  # Time for requests in flight to finish or migrate; an idle node does not wait for it. The termination grace period is derived from it.
  drainTimeoutSeconds: 600
  # Time for the node to become ready.
  startupTimeoutSeconds: 120
  # Of the PodDisruptionBudget; null omits the budget.
  maxUnavailable: 1
  # As in a Deployment, also with groupSize. By default an update adds a replica before it removes one, which needs spare GPUs.
  strategy: {}
  env: []
  envFrom: []
  resources: {}
  volumes: []
  volumeMounts: []
  podLabels: {}
  podAnnotations: {}
  # Any fields of a pod's spec, such as nodeSelector, tolerations or resourceClaims. Containers, volumes and their like merge with the
  # chart's by name, and the node's container is `starling`. Other lists replace the chart's, which spreads pods over machines.
  podSpec: {}
  serviceAccountName: ""
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    # Gives the node read access to its keys.
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  securityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}

gateway:
  # `external` leaves the count to an autoscaler, such as an HPA. Stored responses need three to tolerate a lost machine.
  replicas: 3
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 4Gi}
  # A Secret of type kubernetes.io/tls, which enables HTTPS.
  tlsSecret: ""
  service:
    type: ClusterIP
    port: 8000
    annotations: {}
  # A Gateway API route to /v1, if it has a parent such as {name: public}.
  httpRoute:
    parentRefs: []
    hostnames: []

router:
  # `external` leaves the count to an autoscaler, such as an HPA.
  replicas: 2
  # A router may read the workers' caches for up to 300 s.
  startupTimeoutSeconds: 330
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 4Gi}

# A volume source that keeps registered adapters and weight updates, such as {persistentVolumeClaim: {claimName: starling}}.
# One additional router uses it as its data directory, and is their writer. Without it, such changes are refused.
stateVolume: {}

# Worker pools by name. Each accepts every key of workerDefaults and podDefaults.
workers: {}

workerDefaults:
  # If `external`, a new pool has one replica, and Helm leaves the count to an autoscaler or `kubectl scale`.
  replicas: external
  # Pods per replica, for an engine that spans machines. More than 1 needs the LeaderWorkerSet controller.
  groupSize: 1
  # Lets the planner set the number of replicas, in place of `replicas`; see `autoscaling`. Requires `model`.
  autoscale: false
  # both (aggregated), prefill or decode.
  role: both
  # The model's name in the API. Defaults to the engine's name for it.
  model: ""
  engine:
    # The engine's unmodified image. An init container adds Starling and its vLLM connector.
    image: ""
    # The command that the node starts and supervises. If empty, the pool uses the engine in `settings`.
    command: []
    # Servers that already run, in place of `image` and `command`. dns+http://SERVICE:PORT follows the pods of a headless Service.
    # The pool's replicas divide the servers among them; see docs/getting-started/existing-servers.md.
    urls: []
  # Size of /dev/shm, which engines use between their processes. Usage counts toward the memory limit.
  sharedMemory: 8Gi
  # The volume source of the home directory, which holds downloaded models and compiled kernels. Defaults to an emptyDir.
  cacheVolume: {}
  # Includes downloading and loading the model.
  startupTimeoutSeconds: 3600

# Applies to each model that has a pool with `autoscale: true`; see docs/guides/operate/autoscaling.md.
autoscaling:
  # Workers able to run each phase. 0 scales an idle model to zero.
  minReplicas: 1
  # Workers across the model's pools.
  maxReplicas: 8
  # Latency targets: time to first token and inter-token latency.
  ttftMs: 500
  itlMs: 50
  # Time without requests before a model is scaled to zero.
  idleTimeoutSeconds: 300

networkPolicy:
  enabled: true
  # Peers that may call the gateways. Empty allows all.
  clients: []
  # Peers that may reach the HTTP port of any pod, such as Prometheus. Empty allows none.
  monitoring: []
  # Further ports between workers, such as those of an engine's own KV transfer.
  workerPorts: []

serviceMonitor:
  # Requires the Prometheus Operator and networkPolicy.monitoring.
  enabled: false
  labels: {}
  interval: 15s
  # A Secret whose entry `key` is an API key with the `view` scope. Without it, the gateways' metrics name no tenants.
  apiKeySecret: ""
  # Verifies the gateways' certificate if gateway.tlsSecret is set, for example {serverName: llm.example.com}.
  tlsConfig: {}
