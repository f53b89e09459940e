apiVersion: v2
name: starling
description: Distributed LLM inference serving with gateways, KV-aware routers and worker pools
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.30.0-0"
keywords: [llm, inference, vllm, sglang]
