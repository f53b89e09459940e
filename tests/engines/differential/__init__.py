"""A seeded differential test of the KV connector against vLLM's scheduler. See docs/development/testing.md.

client -> nodes -> server.py -> vLLM's EngineCore -> executor.py -> model.py
            ^                          |                               |
            +---- relay.py <---- StarlingConnector                  KV cache
"""
