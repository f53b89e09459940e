// A streaming chat that shows each response's worker and cached tokens.

import { ApiError, fetchJson, request } from "../api.js";
import { card, empty, h, heading, patch } from "../dom.js";
import { formatInteger, formatMs, plural } from "../format.js";
import { describeSource, servingWorker } from "./timeline.js";

/** Requests the routing decisions, which a stream carries in a comment of the same name. */
const RECEIPT = "x-starling-receipt";

async function* readLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop();
    yield* lines;
  }
}

/** Streams a chat completion into `reply`, calling `onChange` after each event. */
async function streamReply(body, signal, reply, onChange) {
  const startedAt = performance.now();
  const response = await request("/v1/chat/completions", {
    method: "POST",
    headers: { "content-type": "application/json", [RECEIPT]: "1" },
    body: JSON.stringify({ ...body, stream: true, stream_options: { include_usage: true } }),
    signal,
  });
  reply.id = response.headers.get("x-request-id");
  let isComplete = false;
  for await (const line of readLines(response)) {
    if (line === "data: [DONE]") {
      isComplete = true;
    } else if (line.startsWith(`: ${RECEIPT} `)) {
      reply.decision = JSON.parse(line.slice(line.indexOf("["))).at(-1);
    } else if (line.startsWith("data: ")) {
      const { error, usage, choices } = JSON.parse(line.slice("data: ".length));
      if (error) throw new Error(error.message);
      reply.content += choices[0]?.delta.content ?? "";
      reply.reasoning += choices[0]?.delta.reasoning_content ?? "";
      reply.usage = usage ?? reply.usage;
      if (reply.content || reply.reasoning) reply.ttftMs ??= performance.now() - startedAt;
      onChange();
    }
  }
  if (!isComplete) throw new Error("the response ended early");
}

const timelineLink = (id) => id && h("a", { href: `#why/${id}` }, "Timeline");

function replyTags({ id, decision, usage, ttftMs, omitsCachedTokens }) {
  const cached = omitsCachedTokens() ? "unknown share" : formatInteger(usage?.prompt_tokens_details?.cached_tokens ?? 0);
  const tags = [
    decision && `worker ${servingWorker(decision)}`,
    decision && describeSource(decision),
    usage && `${cached} of ${plural(usage.prompt_tokens, "prompt token")} cached`,
    usage && plural(usage.completion_tokens, "output token"),
    ttftMs && `TTFT ${formatMs(ttftMs)}`,
  ];
  return [
    tags.filter(Boolean).map((text) => h("span", { class: "tag" }, text)),
    timelineLink(id),
  ];
}

const replyContent = (reply) => [
  reply.reasoning !== "" && h("p", { class: "muted" }, reply.reasoning),
  h("p", {}, reply.content),
  reply.error && h("p", { class: "bad" }, reply.error),
  h("footer", {}, replyTags(reply)),
];

async function loadModels() {
  try {
    const { data } = await fetchJson("/v1/models");
    return { models: data.map(({ id }) => id), hasGateway: true };
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return { models: [], hasGateway: false };
    throw error;
  }
}

export function createChatView(cluster) {
  let messages = [];
  /** Aborts the response in progress, if there is one. */
  let inProgress = null;
  const model = h("select");
  const maxTokens = h("input", { type: "number", min: 1, value: 256, required: true });
  const systemPrompt = h("textarea", { rows: 6, placeholder: "Optional" });
  const prompt = h("textarea", { rows: 2, placeholder: "Message", "aria-label": "Message", onkeydown: sendOnEnter });
  const sendButton = h("button", { class: "primary" }, "Send");
  const stopButton = h("button", { type: "button", class: "primary", hidden: true, onclick: stop }, "Stop");
  const unsent = h("p", { class: "unsent bad", "aria-live": "assertive", hidden: true });
  const log = h("div", { class: "log", role: "log", tabindex: 0, "aria-label": "Conversation" });
  const placeholder = h("div");

  function sendOnEnter(event) {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    if (!inProgress) sendButton.click();
  }

  /** Stop appears where Send was, so it gets the second half of a double click. */
  function stop(event) {
    if (event.detail < 2) inProgress?.abort();
  }

  function setInProgress(controller) {
    const hadFocus = [sendButton, stopButton].includes(document.activeElement);
    inProgress = controller;
    sendButton.hidden = controller !== null;
    stopButton.hidden = controller === null;
    if (hadFocus) (controller ? stopButton : sendButton).focus();
  }

  /** Returns a message without a reply to the message box, so that the log shows exactly the history. */
  function takeBack(content, reply) {
    prompt.value = [content, prompt.value].filter(Boolean).join("\n\n");
    patch(unsent, `${reply.error} Your message is back in the box. `, timelineLink(reply.id));
    unsent.hidden = false;
    if (!log.hasChildNodes()) log.append(placeholder);
  }

  function clear() {
    inProgress?.abort();
    unsent.hidden = true;
    messages = [];
    log.replaceChildren(placeholder);
  }

  async function send(content) {
    const conversation = messages;
    const question = { role: "user", content };
    const system = systemPrompt.value ? [{ role: "system", content: systemPrompt.value }] : [];
    const body = {
      model: model.value,
      max_tokens: maxTokens.valueAsNumber,
      messages: [...system, ...conversation, question],
    };
    const reply = { content: "", reasoning: "", omitsCachedTokens: () => cluster.omitsCachedTokens(body.model) };
    const userBubble = h("article", { class: "user" }, h("p", {}, content));
    const bubble = h("article", { class: "assistant", "aria-busy": "true" });
    const renderReply = () => {
      const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
      patch(bubble, replyContent(reply));
      if (isAtEnd) log.scrollTop = log.scrollHeight;
    };
    placeholder.remove();
    unsent.hidden = true;
    log.append(userBubble, bubble);
    log.scrollTop = log.scrollHeight;
    setInProgress(new AbortController());
    try {
      await streamReply(body, inProgress.signal, reply, renderReply);
    } catch (error) {
      reply.id ??= error.requestId;
      reply.error = inProgress.signal.aborted ? "Stopped." : `Request failed: ${error.message.replace(/\.$/, "")}.`;
    }
    setInProgress(null);
    if (conversation !== messages) return;

    if (reply.error && !reply.content) {
      userBubble.remove();
      bubble.remove();
      return takeBack(content, reply);
    }
    conversation.push(question, { role: "assistant", content: reply.content });
    bubble.ariaBusy = null;
    renderReply();
  }

  function onsubmit(event) {
    event.preventDefault();
    if (inProgress || !prompt.value.trim()) return;
    send(prompt.value);
    prompt.value = "";
  }

  const fields = [
    h("label", {}, "Model", model),
    h("label", {}, "Maximum output tokens", maxTokens),
    h("label", {}, "System prompt", systemPrompt),
    h("button", { type: "button", onclick: clear }, "New conversation"),
  ];
  clear();
  return {
    element: h(
      "div",
      { class: "stack" },
      heading("Chat", "Messages are ordinary API requests and count toward your key's limits."),
      h(
        "form",
        { class: "split", onsubmit },
        h("div", { class: "card chat" }, log, unsent, h("div", { class: "composer" }, prompt, sendButton, stopButton)),
        card("Settings", h("div", { class: "fields" }, fields)),
      ),
    ),
    load: loadModels,
    render({ models, hasGateway }) {
      const selected = model.value;
      patch(
        model,
        models.map((id) => h("option", {}, id)),
      );
      if (models.includes(selected)) model.value = selected;
      sendButton.disabled = models.length === 0;
      if (!hasGateway) patch(placeholder, empty("This node has no gateway", "Open a gateway's dashboard to chat."));
      else if (models.length === 0) patch(placeholder, empty("No model is being served"));
      else patch(placeholder, empty("Send a message", "A follow-up should find the conversation in the prefix cache."));
    },
  };
}
