# Two simulated workers, which need neither a GPU nor a model.
workers:
  simulated:
    replicas: 2
    model: simulated
    settings: {engine: simulated}
    resources:
      requests: {cpu: 100m, memory: 512Mi}
