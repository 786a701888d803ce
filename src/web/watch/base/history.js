// @ts-check
// Helpers for requests to `/history`: what they can name, and what their pages and errors mean.
import { RelayError } from "../../library/client/relay-error.js";
import { parseEvent } from "../../shared/event.js";
/** @import { RelayEvent } from "../../library/client/types.js" */

/** Returns whether a filter can name this session. The relay allows `*` only in types. @param {string} session */
export const isFilterable = (session) => !session.includes("*");

/** Returns whether a URL can name a session. `URLSearchParams` replaces unpaired surrogates. @param {string} session */
export const isAddressable = (session) => /^\P{Cs}{0,500}$/u.test(session);

/** @param {{events: RelayEvent[], json: string[]}} page */
export const eventsOf = ({ events, json }) => events.map((event, index) => parseEvent(json[index], event));

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** Returns whether the relay would refuse the same request again. @param {unknown} error */
export const isFinal = (error) => error instanceof RelayError && [400, 414, 431].includes(error.status);
