// The package's `answers` entry point, for pages. The relay serves the same classes at /answers.js.
export { ChatRequestError } from "./answers/chat-request.js";
export { RelayChatTransport } from "./answers/chat-transport.js";
export { ConversationTurn } from "./answers/conversation-turn.js";
export { Conversation } from "./answers/conversation.js";

/**
 * @typedef {import("./answers/chat-transport.js").TransportOptions} TransportOptions
 * @typedef {import("./answers/conversation.js").ConversationOptions} ConversationOptions
 * @typedef {import("./answers/branch.js").StoredMessage} StoredMessage
 */
