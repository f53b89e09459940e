# One vLLM worker on two GPUs, whose KV cache extends to host memory and a local disk.
workers:
  qwen:
    replicas: 1
    # An update needs no spare GPUs, but the model is unavailable while it loads.
    strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
    model: Qwen/Qwen3.8-27B
    engine:
      image: vllm/vllm-openai:v0.36.0
      command: [vllm, serve, Qwen/Qwen3.8-27B, --tensor-parallel-size, "2",
        --enable-auto-tool-choice, --tool-call-parser, qwen3_coder, --reasoning-parser, qwen3]
    settings: {kv-host-size: 256GiB, kv-disk-dir: /kv-cache, kv-disk-size: 1024GiB}
    volumes: [{name: kv-cache, emptyDir: {}}]
    volumeMounts: [{name: kv-cache, mountPath: /kv-cache}]
    resources:
      requests: {cpu: "16", ephemeral-storage: 1200Gi}
      limits: {nvidia.com/gpu: 2, memory: 352Gi}
    podSpec:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
