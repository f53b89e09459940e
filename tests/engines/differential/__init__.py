"""A seeded differential test of the KV connector against vLLM's scheduler.

client -> nodes -> server.py -> vLLM's EngineCore -> executor.py -> model.py
            ^                          |                               |
            +---- relay.py <---- StarlingConnector                  KV cache
"""
