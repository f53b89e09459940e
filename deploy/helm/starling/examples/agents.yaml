# Four vLLM workers for coding agents, behind a Gateway API Gateway named `public`.
gateway:
  httpRoute:
    parentRefs: [{name: public}]
    hostnames: [llm.example.com]

workers:
  gpt-oss:
    replicas: 4
    model: openai/gpt-oss-120b
    engine:
      image: vllm/vllm-openai:v0.36.0
      command: [vllm, serve, openai/gpt-oss-120b, --tensor-parallel-size, "4",
        --enable-auto-tool-choice, --tool-call-parser, openai, --reasoning-parser, openai_gptoss]
    settings: {kv-host-size: 512GiB}
    resources:
      requests: {cpu: "32"}
      limits: {nvidia.com/gpu: 4, memory: 704Gi}
    podSpec:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
