# Two vLLM workers with one GPU each.
workers:
  qwen:
    replicas: 2
    model: Qwen/Qwen3-8B
    engine:
      image: vllm/vllm-openai:v0.36.0
      command: [vllm, serve, Qwen/Qwen3-8B]
    # The vLLM connector's host cache, which counts toward the memory limit.
    settings: {kv-host-size: 64GiB}
    env:
      - name: HF_TOKEN
        valueFrom: {secretKeyRef: {name: huggingface, key: token, optional: true}}
    resources:
      requests: {cpu: "8"}
      limits: {nvidia.com/gpu: 1, memory: 112Gi}
    podSpec:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
