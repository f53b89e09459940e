# Two SGLang workers with two GPUs each.
workers:
  qwen:
    replicas: 2
    model: Qwen/Qwen3-32B
    engine:
      image: lmsysorg/sglang:v1.0.1
      command: [python3, -m, sglang.launch_server, --model-path, Qwen/Qwen3-32B, --tp-size, "2", --page-size, "16",
        --tool-call-parser, qwen, --reasoning-parser, qwen3]
    settings: {kv-host-size: 256GiB}
    resources:
      requests: {cpu: "16"}
      limits: {nvidia.com/gpu: 2, memory: 352Gi}
    podSpec:
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
