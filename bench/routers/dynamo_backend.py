"""A Dynamo worker in front of one mock engine, in the place of Dynamo's vLLM worker. Runs in Dynamo's environment."""

import aiohttp
import orjson
import uvloop
from dynamo import llm
from dynamo.common.utils.token_ids import token_ids_to_list
from dynamo.runtime import dynamo_worker

from harness import argument_parser
from routers import mock_engine


class EngineClient:
    def __init__(self, url):
        connector = aiohttp.TCPConnector(limit=0)
        self.http = aiohttp.ClientSession(url, connector=connector, timeout=aiohttp.ClientTimeout())

    async def generate(self, request):
        prompt = token_ids_to_list(request["token_ids"])
        body = mock_engine.completion_body(prompt, request["stop_conditions"]["max_tokens"])

        async with self.http.post("/v1/completions", data=orjson.dumps(body)) as response:
            async for line in response.content:
                if b"token_ids" in line:
                    (choice,) = orjson.loads(line.removeprefix(b"data: "))["choices"]
                    yield {key: choice[key] for key in ("token_ids", "finish_reason")}


@dynamo_worker()
async def serve(runtime, args):
    endpoint = runtime.endpoint(args.endpoint)
    # The publisher relays the engine's KV events until it is dropped.
    _publisher = llm.KvEventPublisher(
        endpoint, zmq_endpoint=args.events, kv_block_size=mock_engine.BLOCK_SIZE, enable_local_indexer=True
    )

    limits = llm.ModelRuntimeConfig()
    limits.total_kv_blocks = args.blocks
    limits.max_num_batched_tokens = mock_engine.MAX_NUM_BATCHED_TOKENS
    limits.enable_local_indexer = True

    await llm.register_model(
        llm.ModelInput.Tokens,
        llm.ModelType.Empty if args.behind_scheduler else llm.ModelType.Chat | llm.ModelType.Completions,
        endpoint,
        args.model_path,
        mock_engine.MODEL,
        kv_cache_block_size=mock_engine.BLOCK_SIZE,
        runtime_config=limits,
        worker_type=llm.WorkerType.Aggregated,
    )
    await endpoint.serve_endpoint(EngineClient(args.url).generate)


def main():
    parser = argument_parser(__doc__)
    for flag in ("--endpoint", "--model-path", "--url", "--events"):
        parser.add_argument(flag, required=True)
    parser.add_argument("--blocks", type=int, required=True)
    parser.add_argument("--behind-scheduler", action="store_true", help="the agent scheduler publishes the model")
    uvloop.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
