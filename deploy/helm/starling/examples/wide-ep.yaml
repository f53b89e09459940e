# One vLLM engine with 16 expert-parallel ranks on two machines. Needs the LeaderWorkerSet controller.
# rdma.yaml shows the values that RDMA adds.
workers:
  deepseek:
    replicas: 1
    # An update needs no spare GPUs, but the model is unavailable while it loads.
    strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
    groupSize: 2
    model: deepseek-ai/DeepSeek-V3.2
    engine:
      image: vllm/vllm-openai:v0.36.0
      command: [vllm, serve, deepseek-ai/DeepSeek-V3.2, --trust-remote-code, --disable-flashinfer-autotune,
        --data-parallel-size, "16", --data-parallel-size-local, "8", --enable-expert-parallel, --tokenizer-mode, deepseek_v32,
        --enable-auto-tool-choice, --tool-call-parser, deepseek_v32, --reasoning-parser, deepseek_v3]
    # For each of a pod's eight workers.
    settings: {kv-host-size: 96GiB}
    sharedMemory: 32Gi
    # Set cacheVolume to download the model only once.
    startupTimeoutSeconds: 10800
    resources:
      requests: {cpu: "64"}
      limits: {nvidia.com/gpu: 8, memory: 1280Gi}
    podSpec:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
