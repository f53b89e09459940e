"""Python workers and the vLLM KV connector for Starling."""
