"""A Dynamo worker in front of one engine, in the place of Dynamo's vLLM worker. Runs in Dynamo's environment."""

import aiohttp
import orjson
import uvloop
from dynamo import llm
from dynamo.common.utils.token_ids import token_ids_to_list
from dynamo.runtime import dynamo_worker

from harness import argument_parser
from routers.timed_vllm import spec

JSON = {"content-type": "application/json"}


class EngineClient:
    def __init__(self, url):
        connector = aiohttp.TCPConnector(limit=0)
        self.http = aiohttp.ClientSession(url, connector=connector, timeout=aiohttp.ClientTimeout())

    async def generate(self, request):
        prompt = token_ids_to_list(request["token_ids"])
        body = spec.completion_body(prompt, request["stop_conditions"]["max_tokens"])
        body["return_token_ids"] = True

        async with self.http.post("/v1/completions", data=orjson.dumps(body), headers=JSON) as response:
            # The first event repeats the prompt, which makes it longer than aiohttp's limit for a line.
            unread = b""
            async for chunk in response.content.iter_any():
                *events, unread = (unread + chunk).split(b"\n\n")
                for event in events:
                    if output := parse_event(event):
                        yield output


def parse_event(event):
    if event.startswith(b"data: {"):
        match orjson.loads(event.removeprefix(b"data: ")):
            case {"choices": [choice]}:
                output = {"token_ids": choice.get("token_ids") or [], "finish_reason": choice.get("finish_reason")}
                return output if any(output.values()) else None
    return None


@dynamo_worker()
async def serve(runtime, args):
    endpoint = runtime.endpoint(args.endpoint)
    # The publisher relays the engine's KV events until it is dropped.
    _publisher = llm.KvEventPublisher(
        endpoint, zmq_endpoint=args.events, kv_block_size=spec.BLOCK_SIZE, enable_local_indexer=True
    )

    limits = llm.ModelRuntimeConfig()
    limits.total_kv_blocks = args.blocks
    limits.max_num_batched_tokens = args.max_num_batched_tokens
    limits.enable_local_indexer = True

    await llm.register_model(
        llm.ModelInput.Tokens,
        llm.ModelType.Empty if args.behind_scheduler else llm.ModelType.Chat | llm.ModelType.Completions,
        endpoint,
        args.model_path,
        spec.MODEL,
        kv_cache_block_size=spec.BLOCK_SIZE,
        runtime_config=limits,
        worker_type=llm.WorkerType.Aggregated,
    )
    await endpoint.serve_endpoint(EngineClient(args.url).generate)


def main():
    parser = argument_parser(__doc__)
    for flag in ("--endpoint", "--model-path", "--url", "--events"):
        parser.add_argument(flag, required=True)
    for flag in ("--blocks", "--max-num-batched-tokens"):
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--behind-scheduler", action="store_true", help="the agent scheduler publishes the model")
    uvloop.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
