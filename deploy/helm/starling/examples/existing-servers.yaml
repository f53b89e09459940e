# Two nodes in front of the vLLM pods behind the headless Service vllm-pods; see docs/guides/operate/kubernetes.md.
workers:
  vllm:
    replicas: 2
    engine:
      urls: ["dns+http://vllm-pods:8000"]
    resources:
      requests: {cpu: "1", memory: 1Gi}
      limits: {memory: 4Gi}
