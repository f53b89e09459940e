# Separate prefill and decode pools. Both need the same engine flags to share KV blocks.
workerDefaults:
  model: Qwen/Qwen3-32B
  engine:
    image: vllm/vllm-openai:v0.36.0
    command: [vllm, serve, Qwen/Qwen3-32B, --tensor-parallel-size, "2"]
  settings: {kv-host-size: 96GiB}
  resources:
    requests: {cpu: "16"}
    limits: {nvidia.com/gpu: 2, memory: 192Gi}
  podSpec:
    tolerations:
      - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}

workers:
  prefill: {role: prefill, replicas: 1}
  decode: {role: decode, replicas: 2}
