// Runs one scenario with the Vercel AI SDK and prints its result as JSON.
import { openai } from "@ai-sdk/openai";
import { Output, generateText, isStepCount, streamText, tool } from "ai";
import { Forecast, Location, api, getWeather, messages, model, scenario } from "./common.js";

const request = {
  model: api === "chat" ? openai.chat(model) : openai(model),
  messages,
  // By default, the SDK only logs a stream event that it cannot parse.
  onError({ error }) {
    console.error(error);
    process.exitCode = 1;
  },
};

const scenarios = {
  async chat() {
    return (await generateText(request)).text;
  },
  streaming() {
    return streamText(request).text;
  },
  toolLoop() {
    const tools = { get_weather: tool({ inputSchema: Location, execute: getWeather }) };
    return streamText({ ...request, tools, stopWhen: isStepCount(2) }).text;
  },
  async typedOutput() {
    const { output, responseMessages } = await generateText({ ...request, output: Output.object({ schema: Forecast }) });
    await generateText({ ...request, messages: [...messages, ...responseMessages, ...messages] });
    return output;
  },
};

console.log(JSON.stringify(await scenarios[scenario]()));
