"""The parts of the KV connector that vLLM and SGLang share."""
