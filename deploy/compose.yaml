# Starling in front of vLLM on one NVIDIA GPU, serving http://127.0.0.1:8000/v1:
#   MODEL=Qwen/Qwen3-0.6B docker compose -f deploy/compose.yaml up
name: starling

services:
  starling:
    build: ..
    image: starling:0.3.0
    command:
      - up
      - --http=0.0.0.0:8000
      # The API has no keys, so it is published only on loopback and guarded against DNS rebinding.
      - --allow-unauthenticated
      - --allowed-hosts=starling
      - --engine-url=http://vllm:8000
      - --kv-events-endpoint=ipc:///run/kv-events/events
      - --kv-events-replay-endpoint=ipc:///run/kv-events/replay
    environment:
      HF_TOKEN:
    ports:
      - 127.0.0.1:8000:8000
    volumes:
      - data:/var/lib/starling
      - tokenizers:/var/cache/starling
      - kv-events:/run/kv-events
    # Makes `docker compose down` drain the node before it stops the engine.
    depends_on: [vllm]
    # The kernel drops a signal that reaches PID 1 before it has installed its handlers.
    init: true
    stop_grace_period: 630s
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  # Publishes no port. KV events contain the tokens of prompts, so they stay off the network.
  vllm:
    image: vllm/vllm-openai:v0.36.0
    # The mask lets the node, which has another user, connect to the sockets in the shared volume.
    entrypoint: [sh, -c, 'umask 0 && exec vllm serve "$$@"', vllm]
    command:
      - ${MODEL:-Qwen/Qwen3-0.6B}
      - --enable-scale-out
      - --enable-prompt-tokens-details
      - --kv-events-config
      - '{"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": "ipc:///run/kv-events/events", "replay_endpoint": "ipc:///run/kv-events/replay"}'
    environment:
      HF_TOKEN:
    volumes:
      - models:/root/.cache
      - kv-events:/run/kv-events
    shm_size: 8gb
    restart: unless-stopped
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: 1, capabilities: [gpu]}

volumes:
  data:
  kv-events:
  models:
  tokenizers:
