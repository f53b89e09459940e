# Prefill and decode pools that move KV blocks with vLLM's NixlConnector, unencrypted. rdma.yaml shows the values that RDMA adds.
workerDefaults:
  model: MiniMaxAI/MiniMax-M2.7
  engine:
    image: vllm/vllm-openai:v0.36.0
    command: [vllm, serve, MiniMaxAI/MiniMax-M2.7, --tensor-parallel-size, "4", --trust-remote-code,
      --enable-auto-tool-choice, --tool-call-parser, minimax_m2, --reasoning-parser, minimax_m2,
      --kv-transfer-config, '{"kv_connector":"NixlConnector","kv_role":"kv_both","kv_load_failure_policy":"recompute","kv_connector_extra_config":{"kv_lease_duration":300}}']
  resources:
    requests: {cpu: "32"}
    limits: {nvidia.com/gpu: 4, memory: 384Gi}
  podSpec:
    tolerations:
      - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}

workers:
  prefill: {role: prefill, replicas: 1}
  decode: {role: decode, replicas: 2}

networkPolicy:
  # NIXL's side channel, and the ports that UCX chooses.
  workerPorts: [{port: 1024, endPort: 65535, protocol: TCP}]
