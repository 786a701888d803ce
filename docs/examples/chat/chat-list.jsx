// Lists the user's chats, keeps that list current, and deletes chats.
import { useEffect, useReducer, useState } from "react";
import { callServer, withRetries } from "./api.js";

/**
 * @typedef {{name: string, title: string}} ListedChat
 * @typedef {{chats: ListedChat[], isCurrentDeleted: boolean}} Listing
 */

/** A visible page asks this often for the changes that other devices have made. */
const REFRESH_MS = 15_000;

/** @param {string} name */
export const addressOf = (name) => `?chat=${encodeURIComponent(name)}`;

/** Returns the latest listing, and the function that asks for it again. @param {string} current @returns {[Listing | undefined, () => void]} */
export function useListing(current) {
  const [listing, setListing] = useState(/** @type {Listing | undefined} */ (undefined));
  const [requests, refresh] = useReducer((count) => count + 1, 0);

  useEffect(() => {
    let isLatest = true;
    // After a failure, the list stays as it is until the next refresh.
    callServer("GET", `chats?current=${encodeURIComponent(current)}`).then((next) => isLatest && setListing(next), console.warn);
    return () => void (isLatest = false);
  }, [current, requests]);

  useEffect(() => {
    const refreshIfVisible = () => document.hidden || refresh();
    const timer = setInterval(refreshIfVisible, REFRESH_MS);
    document.addEventListener("visibilitychange", refreshIfVisible);
    return () => {
      clearInterval(timer);
      document.removeEventListener("visibilitychange", refreshIfVisible);
    };
  }, []);

  return [listing, refresh];
}

/** @param {{chats: ListedChat[] | undefined, current: string, onDeleted: (name: string) => void}} props */
export function ChatList({ chats, current, onDeleted }) {
  return (
    <nav id="chats" aria-label="Chats">
      <a className="new" href="?new">New chat</a>
      {chats?.length === 0 && <p className="note">No chats yet</p>}
      <ul>
        {chats?.map((chat) => <Entry key={chat.name} {...chat} isCurrent={chat.name === current} onDeleted={onDeleted} />)}
      </ul>
    </nav>
  );
}

/** @param {ListedChat & {isCurrent: boolean, onDeleted: (name: string) => void}} props */
function Entry({ name, title, isCurrent, onDeleted }) {
  const [state, setState] = useState(/** @type {"listed" | "deleting" | "failed"} */ ("listed"));

  async function remove() {
    if (!confirm(`Delete “${title}”? This cannot be undone.`)) return;
    setState("deleting");
    try {
      await withRetries(() => callServer("DELETE", `chats/${encodeURIComponent(name)}`));
      onDeleted(name);
    } catch (error) {
      console.error(error);
      setState("failed");
    }
  }

  const action = state === "deleting" ? "Deleting…" : "Delete";
  return (
    <li>
      <a href={addressOf(name)} aria-current={isCurrent && "page"}>{title}</a>
      <button className="quiet" aria-label={`${action} ${title}`} disabled={state === "deleting"} onClick={remove}>{action}</button>
      {state === "failed" && <p className="error" role="alert">The chat could not be deleted.</p>}
    </li>
  );
}
