// Shows one message: its text, its tool calls, and a note on its state.
import { getToolName, isToolUIPart } from "ai";

/** @typedef {(response: {id: string, approved: boolean}) => unknown} Respond */

/** @type {Record<string, string>} */
const TOOL_STATES = {
  "approval-requested": "Not approved",
  "approval-responded": "Waiting for the result…",
  "output-available": "Done",
  "output-denied": "Denied",
};

/** @param {{message: import("ai").UIMessage, note?: string, respond?: Respond}} props Without `respond`, no call can be approved. */
export function Message({ message, note, respond }) {
  return (
    <article className={message.role} aria-label={message.role === "user" ? "You" : "Assistant"}>
      {message.parts.map((part, index) => {
        if (part.type === "text") return <p key={index} className="text">{part.text}</p>;
        return isToolUIPart(part) && <ToolCall key={index} part={part} respond={respond} />;
      })}
      {note && <p className="note">{note}</p>}
    </article>
  );
}

/** @param {{part: import("ai").ToolUIPart | import("ai").DynamicToolUIPart, respond?: Respond}} props */
function ToolCall({ part, respond }) {
  return (
    <div className="tool">
      <p><b>{getToolName(part)}</b> {JSON.stringify(part.input)}</p>
      {part.state === "approval-requested" && respond ? (
        <>
          <button onClick={() => respond({ id: part.approval.id, approved: true })}>Approve</button>
          <button onClick={() => respond({ id: part.approval.id, approved: false })}>Deny</button>
        </>
      ) : (
        <p className="note">{part.errorText ?? TOOL_STATES[part.state] ?? "No result"}</p>
      )}
    </div>
  );
}
