// Runs one scenario with the OpenAI SDK and prints its result as JSON.
import OpenAI from "openai";
import { zodFunction, zodResponseFormat, zodResponsesFunction, zodTextFormat } from "openai/helpers/zod";
import { Forecast, Location, api, getWeather, messages, model, scenario } from "./common.js";

const client = new OpenAI();
const tool = { name: "get_weather", parameters: Location, function: getWeather };

const chat = {
  async chat() {
    return (await client.chat.completions.create({ model, messages })).choices[0].message.content;
  },
  streaming() {
    return client.chat.completions.stream({ model, messages }).finalContent();
  },
  toolLoop() {
    return client.chat.completions.runTools({ model, messages, tools: [zodFunction(tool)], stream: true }).finalContent();
  },
  async typedOutput() {
    const response_format = zodResponseFormat(Forecast, "forecast");
    const { message } = (await client.chat.completions.parse({ model, messages, response_format })).choices[0];
    await client.chat.completions.create({ model, messages: [...messages, message, ...messages] });
    return message.parsed;
  },
};

const responses = {
  async chat() {
    return (await client.responses.create({ model, input: messages })).output_text;
  },
  async streaming() {
    let text = "";
    for await (const event of client.responses.stream({ model, input: messages })) {
      if (event.type === "response.output_text.delta") text += event.delta;
    }
    return text;
  },
  async toolLoop() {
    const tools = [zodResponsesFunction(tool)];
    const { output } = await client.responses.stream({ model, input: messages, tools }).finalResponse();
    const { call_id, parsed_arguments } = output.at(-1);
    const result = { type: "function_call_output", call_id, output: getWeather(parsed_arguments) };
    return (await client.responses.create({ model, input: [...messages, ...output, result], tools })).output_text;
  },
  async typedOutput() {
    const text = { format: zodTextFormat(Forecast, "forecast") };
    const response = await client.responses.parse({ model, input: messages, text });
    await client.responses.create({ model, input: [...messages, ...response.output, ...messages] });
    return response.output_parsed;
  },
};

console.log(JSON.stringify(await { chat, responses }[api][scenario]()));
