"""Real vLLM servers whose forward pass is a timed wait. Only `servers` and `spec` run outside vLLM's environment."""
