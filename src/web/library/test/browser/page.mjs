// An application's chat page. Its query names the relay, the handler and the conversation. The tests read `window.app`.
/* global document, location, window */
import { Chat, useChat } from "@ai-sdk/react";
import { RelayClient } from "aep-relay-client";
import { Conversation, RelayChatTransport } from "aep-relay-client/answers";
import {
  isToolUIPart,
  lastAssistantMessageIsCompleteWithApprovalResponses,
  lastAssistantMessageIsCompleteWithToolCalls,
} from "ai";
import { createElement as h, useEffect } from "react";
import { createRoot } from "react-dom/client";

const { relay, api, id, silenceMs, limit } = Object.fromEntries(new URLSearchParams(location.search));
/** What the page has seen since it loaded. @type {Record<"faults" | "reasons" | "toolRuns", unknown[]>} */
const seen = { faults: [], reasons: [], toolRuns: [] };
window.addEventListener("error", ({ message }) => seen.faults.push(message));
window.addEventListener("unhandledrejection", ({ reason }) => seen.faults.push(String(reason)));

const client = new RelayClient({ url: relay, token: async () => (await fetch("/token/page")).text() });
const conversation = await Conversation.open(client, id, {
  silenceMs: Number(silenceMs) || undefined,
  limit: Number(limit) || undefined,
});
conversation.onChange(() => conversation.status.reason && seen.reasons.push(conversation.status.reason));
const transport = new RelayChatTransport({ conversation, api });
/** @type {Chat<import("ai").UIMessage>} */
const chat = new Chat({
  id,
  transport,
  sendAutomaticallyWhen: (state) =>
    lastAssistantMessageIsCompleteWithApprovalResponses(state) || lastAssistantMessageIsCompleteWithToolCalls(state),
  onToolCall({ toolCall: { toolName, toolCallId } }) {
    if (toolName !== "locate") return;
    seen.toolRuns.push(toolCallId);
    chat.addToolOutput({ tool: toolName, toolCallId, output: "here" });
  },
});
transport.sync(chat);

/** Returns whether a text is the beginning of one that the mock model writes. @param {string} text */
function isIntact(text) {
  return (
    /^I \w+\.$/.test(text) ||
    text
      .split(" ")
      .every((word, index, all) => word === `${index}狐` || (index === all.length - 1 && /^\.?$/.test(word)))
  );
}

function App() {
  const { messages, status, error, addToolApprovalResponse } = useChat({ chat });
  useEffect(() => {
    for (const part of messages.flatMap(({ role, parts }) => (role === "assistant" ? parts : [])))
      if (part.type === "text" && !isIntact(part.text)) seen.faults.push(`corrupt text: ${part.text}`);
    if (new Set(messages.map((message) => message.id)).size < messages.length)
      seen.faults.push("a message is shown twice");
  }, [messages]);

  /** @param {import("ai").UIMessage["parts"][number]} part @param {number} key */
  const show = (part, key) => {
    if (part.type === "text") return h("p", { key }, part.text);
    if (!isToolUIPart(part)) return null;
    if (part.state !== "approval-requested") return h("i", { key, className: part.type }, `[${part.state}]`);
    return h(
      "button",
      { key, id: "approve", onClick: () => addToolApprovalResponse({ id: part.approval.id, approved: true }) },
      "[approve]",
    );
  };
  return h(
    "main",
    { className: status },
    messages.map((message) => h("article", { key: message.id, className: message.role }, message.parts.map(show))),
    ["submitted", "streaming"].includes(status) && h("button", { id: "stop", onClick: () => transport.cancel() }),
    error && h("aside", null, error.message),
  );
}

createRoot(document.body).render(h(App));
const shown = () => [...document.querySelectorAll("article")].map(({ textContent }) => textContent);
Object.assign(window, { app: { chat, transport, conversation, seen, shown } });
