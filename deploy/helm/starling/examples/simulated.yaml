# Two simulated workers, which need neither a GPU nor a model. The requests are small enough for a laptop.
gateway:
  resources:
    requests: {cpu: 20m, memory: 128Mi}

router:
  resources:
    requests: {cpu: 20m, memory: 128Mi}

workers:
  simulated:
    replicas: 2
    model: simulated
    settings: {engine: simulated}
    resources:
      requests: {cpu: 20m, memory: 128Mi}
