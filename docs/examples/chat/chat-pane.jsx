// Shows one chat, with the state of its connection and of each message.
import { useChat } from "@ai-sdk/react";
import { ChatRequestError } from "aep-relay-client/answers";
import { useEffect, useReducer, useRef, useState, useTransition } from "react";
import { Editor, Message, textOf } from "./message.jsx";
import { isRetryable, useOutbox } from "./outbox.js";

/**
 * @typedef {import("./connect.js").OpenChat} OpenChat
 * @typedef {import("ai").UIMessage} UIMessage
 */

/** @type {Record<string, string>} */
const CONNECTION_TEXTS = {
  connecting: "Connecting…",
  replaying: "Waiting for the latest messages…",
  reconnecting: "Not connected. Trying again…",
  failed: "Not connected. Reload the page.",
};
const OUTBOX_TEXTS = { sending: "Sending…", waiting: "Not sent yet. Trying again…", refused: "Not sent" };

/** @param {{open: OpenChat, onActivity: () => void}} props `onActivity` is called when the list of chats may have changed. */
export function ChatPane({ open, onActivity }) {
  const { chat, conversation, transport } = open;
  const { messages, status, error } = useChat({ chat });
  const [, redraw] = useReducer((count) => count + 1, 0);
  useEffect(() => conversation.onChange(redraw), [conversation]);
  // The server has saved a message by the time its answer begins.
  const latestEnd = conversation.turns.at(-1)?.end;
  const isStreaming = status === "streaming";
  useEffect(() => void onActivity(), [isStreaming, latestEnd, onActivity]);
  useEffect(() => void (error && console.error(error)), [error]);
  const [draft, setDraft] = useState("");
  const [edit, setEdit] = useState(/** @type {{id: string, text: string} | undefined} */ (undefined));
  const [isStopping, setStopping] = useState(false);
  const outbox = useOutbox(open, isStopping);
  const scroller = useRef(/** @type {HTMLDivElement | null} */ (null));

  const last = messages.at(-1);
  const isBusy = status === "submitted" || status === "streaming" || isStopping;
  const isIdle = !isBusy && !outbox;
  const isWorking = isBusy && !isStopping && !outbox && !isWriting(last) && conversation.status.state === "live";
  const lacksAnswer = isIdle && last !== undefined && (last.role === "user" || transport.isCutOff(last.id));
  // The outbox repeats a user message by itself. The user repeats an approval, an edit or a regeneration.
  const errorText = error && !(outbox && isRetryable(error)) && describe(error);

  /** @param {UIMessage} message */
  function noteFor(message) {
    if (message === outbox?.message) return OUTBOX_TEXTS[outbox.state];
    return message.role === "assistant" && transport.isCutOff(message.id) ? "Cut off" : undefined;
  }

  /** @param {UIMessage} message */
  function actionFor(message) {
    const { id, role } = message;
    if (role === "user") return { label: "Edit", run: isIdle ? () => setEdit({ id, text: textOf(message) }) : undefined };
    const mayRegenerate = isIdle && message === last && !lacksAnswer;
    return mayRegenerate ? { label: "Regenerate", run: () => chat.regenerate() } : undefined;
  }

  /** @param {import("react").SyntheticEvent} event */
  function send(event) {
    event.preventDefault();
    if (!isIdle || !draft.trim()) return;
    chat.sendMessage({ text: draft });
    setDraft("");
    scroller.current?.scrollTo(0, 0);
  }

  /** @param {string} id @param {string} text */
  async function saveEdit(id, text) {
    setEdit(undefined);
    await chat.sendMessage({ text, messageId: id });
    // The chat has returned to the stored message, so only the editor can keep the new text.
    if (chat.error instanceof ChatRequestError) setEdit({ id, text });
  }

  async function stop() {
    setStopping(true);
    await transport.cancel();
    takeBack();
    setStopping(false);
  }

  /** Moves an unsent message back to the input. */
  function takeBack() {
    const unsent = chat.messages.find(({ id }) => transport.isUnsent(id));
    if (!unsent) return;
    setDraft((typed) => `${textOf(unsent)} ${typed}`.trim());
    chat.messages = chat.messages.filter((message) => message !== unsent);
    chat.clearError();
  }

  return (
    <>
      <p className="banner" role="status">{CONNECTION_TEXTS[conversation.status.state]}</p>
      <div className="scroller" ref={scroller} role="log" aria-label="Messages" aria-busy={isBusy} tabIndex={0}>
        <div className="messages">
          <OlderMessages conversation={conversation} />
          {messages.map((message) =>
            message.id === edit?.id ? (
              <Editor key={message.id} message={message} initialText={edit.text} onSave={isIdle ? saveEdit : undefined} onCancel={() => setEdit(undefined)} />
            ) : (
              <Message
                key={message.id}
                message={message}
                note={noteFor(message)}
                isRunning={isBusy && message === last}
                action={message === outbox?.message ? undefined : actionFor(message)}
                respond={isIdle && message === last ? chat.addToolApprovalResponse : undefined}
              />
            ),
          )}
          <p className="working note" role="status">{isWorking && "Working…"}</p>
          {outbox && !isBusy && <button className="edit" onClick={takeBack}>Edit</button>}
          {errorText && <p className="error" role="alert">{errorText}</p>}
          {lacksAnswer && <button onClick={() => chat.regenerate()}>Answer again</button>}
        </div>
      </div>
      {/* Send and Stop never share a place, so the second tap of a double tap cannot hit the other one. */}
      <form className="composer" onSubmit={send}>
        <input aria-label="Message" placeholder="Message" value={draft} onChange={(event) => setDraft(event.target.value)} />
        {isBusy && <button type="button" disabled={isStopping} onClick={stop}>{isStopping ? "Stopping…" : "Stop"}</button>}
        <button disabled={!isIdle}>Send</button>
      </form>
    </>
  );
}

/** Returns whether an answer's text is growing. @param {UIMessage | undefined} message */
function isWriting(message) {
  const part = message?.role === "assistant" ? message.parts.at(-1) : undefined;
  return part?.type === "text" && part.state === "streaming" && part.text !== "";
}

/** Returns an error's text for the user. An answer's error may come from the AI SDK or a model's provider. @param {Error} error */
function describe(error) {
  if (!(error instanceof ChatRequestError)) return "The answer could not be finished.";
  return error.isRetryable ? "The request could not be sent. Try again." : error.message;
}

/** @param {{conversation: OpenChat["conversation"]}} props */
function OlderMessages({ conversation }) {
  const [isLoading, startLoading] = useTransition();
  const [hasFailed, setFailed] = useState(false);
  const load = () => startLoading(async () => setFailed(await conversation.loadOlder().then(() => false, () => true)));
  if (!conversation.hasOlder) return conversation.incomplete && <p className="note">Some messages are no longer stored.</p>;
  return (
    <>
      <button disabled={isLoading} onClick={load}>{isLoading ? "Loading…" : "Show older messages"}</button>
      {hasFailed && <p className="error" role="alert">The older messages could not be loaded.</p>}
    </>
  );
}
