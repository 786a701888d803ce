// Shows one message: its text, its tool calls, and a note on its state. Also lets the user edit a message.
import { getToolName, isToolUIPart } from "ai";
import { useState } from "react";

/**
 * @typedef {import("ai").UIMessage} UIMessage
 * @typedef {import("ai").ToolUIPart | import("ai").DynamicToolUIPart} ToolPart
 * @typedef {(response: {id: string, approved: boolean}) => unknown} Respond
 *
 * @typedef {object} MessageProps
 * @property {UIMessage} message
 * @property {string} [note]
 * @property {boolean} isRunning Whether a request or a turn is adding to the message.
 * @property {{label: string, run?: () => unknown}} [action] A button below the message. Without `run`, it is disabled.
 * @property {Respond} [respond] Without it, no call can be approved.
 */

/** @param {UIMessage} message */
export const textOf = ({ parts }) => parts.map((part) => (part.type === "text" ? part.text : "")).join("");

/** @param {MessageProps} props */
export function Message({ message, note, isRunning, action, respond }) {
  const awaitsDecision = message.parts.some((part) => isToolUIPart(part) && part.state === "approval-requested");
  return (
    <article className={message.role} aria-label={message.role === "user" ? "You" : "Assistant"}>
      {message.parts.map((part, index) => {
        if (part.type === "text") return <p key={index} className="text">{part.text}</p>;
        return isToolUIPart(part) && <ToolCall key={index} part={part} note={noteOf(part, isRunning, awaitsDecision)} respond={respond} />;
      })}
      {note && <p className="note">{note}</p>}
      {action && <button className="action quiet" disabled={!action.run} onClick={action.run}>{action.label}</button>}
    </article>
  );
}

/** @param {{part: ToolPart, note: string, respond?: Respond}} props */
function ToolCall({ part, note, respond }) {
  return (
    <div className="tool">
      <p><b>{getToolName(part)}</b> {JSON.stringify(part.input)}</p>
      <div className={part.approval && "decision"}>
        {part.state === "approval-requested" && respond ? (
          <>
            <button onClick={() => respond({ id: part.approval.id, approved: true })}>Approve</button>
            <button onClick={() => respond({ id: part.approval.id, approved: false })}>Deny</button>
          </>
        ) : (
          <p className="note">{note}</p>
        )}
      </div>
    </div>
  );
}

/** @param {ToolPart} part @param {boolean} isRunning @param {boolean} awaitsDecision Whether a call of the message is still undecided. */
function noteOf(part, isRunning, awaitsDecision) {
  if (part.state === "output-available" && !part.preliminary) return "Done";
  if (part.state === "output-error") return part.errorText;
  if (part.state === "output-denied" || part.approval?.approved === false) return "Denied";
  if (part.state === "approval-requested") return isRunning ? "Needs your approval" : "Not approved";
  if (isRunning) return "Waiting for the result…";
  // The chat sends the decisions of a step together.
  return part.state === "approval-responded" && awaitsDecision ? "Approved. Runs after your other decisions." : "No result";
}

/** @param {{message: UIMessage, initialText: string, onSave?: (id: string, text: string) => unknown, onCancel: () => void}} props */
export function Editor({ message, initialText, onSave, onCancel }) {
  const [text, setText] = useState(initialText);
  const isChanged = text.trim() !== "" && text !== textOf(message);

  /** @param {import("react").SyntheticEvent} event */
  function save(event) {
    event.preventDefault();
    onSave?.(message.id, text);
  }

  return (
    <form className="editor" onSubmit={save}>
      <input aria-label="Edited message" autoFocus value={text} onChange={(event) => setText(event.target.value)} />
      <p className="note">Saving removes the later messages.</p>
      <button type="button" onClick={onCancel}>Cancel</button>
      <button disabled={!onSave || !isChanged}>Save</button>
    </form>
  );
}
