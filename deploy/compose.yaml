# Starling in front of vLLM on one NVIDIA GPU, serving http://127.0.0.1:8000/v1:
#   MODEL=Qwen/Qwen3-0.6B docker compose -f deploy/compose.yaml up
name: starling

services:
  starling:
    build: ..
    image: starling:0.2.0
    command:
      - up
      - --http=0.0.0.0:8000
      # The API has no keys, so it is published only on loopback and guarded against DNS rebinding.
      - --allowed-hosts=starling
      - --engine-url=http://vllm:8000
      - --kv-events-endpoint=tcp://vllm:5557
      - --kv-events-replay-endpoint=tcp://vllm:5657
    environment:
      HF_TOKEN:
    ports:
      - 127.0.0.1:8000:8000
    volumes:
      - data:/var/lib/starling
      - tokenizers:/var/cache/starling
    # Makes `docker compose down` drain the node before it stops the engine.
    depends_on: [vllm]
    # The kernel drops a signal that reaches PID 1 before it has installed its handlers.
    init: true
    stop_grace_period: 630s
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  vllm:
    image: vllm/vllm-openai:v0.36.0
    entrypoint: [vllm, serve]
    command:
      - ${MODEL:-Qwen/Qwen3-0.6B}
      - --enable-prompt-tokens-details
      - --kv-events-config
      - '{"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5657"}'
    environment:
      HF_TOKEN:
    volumes:
      - models:/root/.cache
    shm_size: 8gb
    restart: unless-stopped
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: 1, capabilities: [gpu]}

volumes:
  data:
  models:
  tokenizers:
