// Only the compiler checks this file. Each `@ts-expect-error` fails if a declaration is too loose.
/** @import { RelayChatTransport } from "aep-relay-client/answers" */
/** @import { ChatPublisher, ChatRequest } from "aep-relay-client/publisher" */
/** @import { ChatTransport, UIMessage, UIMessageChunk } from "ai" */
/** @typedef {UIMessage<{sentAt: number}>} OwnMessage */

/** @param {ChatPublisher} chats @param {ChatRequest} request @param {ReadableStream<UIMessageChunk>} answer */
export async function checkServer(chats, request, answer) {
  // @ts-expect-error A message has parts.
  (await chats.messages("name"))[0].text;
  // @ts-expect-error There is no such role.
  await chats.answer("name", request, (_, [{ role }]) => (role === "model", answer));
  // @ts-expect-error An answer consists of chunks.
  await chats.answer("name", request, () => new TextDecoderStream().readable);

  await chats.answer("name", request, (_, /** @type {OwnMessage[]} */ [{ metadata }]) => (metadata?.sentAt, answer));
  /** @type {OwnMessage[]} */
  const messages = await chats.messages("name");
  return messages;
}

/** @param {RelayChatTransport} transport @returns {Promise<ChatTransport<OwnMessage>>} */
export async function checkPage(transport) {
  const chunk = (await (await transport.reconnectToStream())?.getReader().read())?.value;
  // @ts-expect-error Only some chunks have a delta.
  chunk?.delta;
  return transport;
}
