# Prefill and decode pools whose KV blocks go from GPU to GPU over RDMA, unencrypted. See docs/guides/serve/gpu.md.
# Needs nvidia-peermem and an RDMA device plugin, such as that of NVIDIA's network operator. Untested on RDMA hardware.
workerDefaults:
  model: meta-llama/Llama-3.3-70B-Instruct
  engine:
    image: vllm/vllm-openai:v0.36.0
    command: [vllm, serve, meta-llama/Llama-3.3-70B-Instruct, --tensor-parallel-size, "4"]
  settings:
    kv-host-size: 128GiB
    allow-unencrypted-kv: true
  # With RoCE, attach the RDMA network as well:
  # podAnnotations: {k8s.v1.cni.cncf.io/networks: roce}
  resources:
    requests: {cpu: "32"}
    # The name of the RDMA resource depends on the plugin's configuration.
    limits: {nvidia.com/gpu: 4, rdma/ib: 1, memory: 384Gi}
  # RDMA locks memory, and Kubernetes grants capabilities only to root. Omit both if the container runtime sets
  # LimitMEMLOCK=infinity.
  podSecurityContext: {runAsNonRoot: false, runAsUser: 0}
  securityContext:
    capabilities: {add: [IPC_LOCK]}
  podSpec:
    tolerations:
      - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}

workers:
  prefill: {role: prefill, replicas: 1}
  decode: {role: decode, replicas: 2}
