# Two vLLM workers, each on two machines with eight GPUs. Needs the LeaderWorkerSet controller.
workers:
  deepseek:
    replicas: 2
    groupSize: 2
    model: deepseek-ai/DeepSeek-V3
    engine:
      image: vllm/vllm-openai:v0.36.0
      command: [vllm, serve, deepseek-ai/DeepSeek-V3, --tensor-parallel-size=8, --pipeline-parallel-size=2]
    sharedMemory: 32Gi
    resources:
      requests: {cpu: "32"}
      limits: {nvidia.com/gpu: 8, memory: 512Gi}
    podSpec:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
