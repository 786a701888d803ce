// @ts-check
// The types of the client's options and results.

/**
 * @typedef {object} Envelope The standard attributes. Only `AEP_VALIDATE=strict` enforces all of these types.
 * @property {string} id
 * @property {string} type
 * @property {string} time
 * @property {string} source
 * @property {string} agent
 * @property {string} [session]
 * @property {number} [seq]
 * @property {number} [epoch]
 * @property {string} [aep]
 * @property {string} [run]
 * @property {string} [step]
 * @property {string} [subject]
 * @property {string} [cause]
 * @property {string} [traceparent]
 * @property {"debug" | "info" | "notice" | "warning" | "error" | "critical" | (string & {})} [severity]
 * @property {"none" | "metadata" | "redacted" | "full" | (string & {})} [capture]
 * @property {Record<string, any>} [data]
 *
 * @typedef {Envelope & Record<string, unknown>} RelayEvent
 *
 * @typedef {object} ClientOptions
 * @property {string | URL} [url] The relay's address. Optional only if the relay served this module.
 * @property {string | (() => string | Promise<string>)} [token] A function is called before each connection and request.
 * @property {string} [agent] The name under which the client connects and sends commands. Default: "browser".
 * @property {new (url: string) => object} [WebSocket] Replaces the global class, which Node.js 20 lacks.
 *
 * @typedef {object} Selection
 * @property {Record<string, unknown>} [filter]
 * @property {string} [prefix] Selects only the sessions whose names begin with this text.
 * @property {"none" | "metadata" | "redacted" | "full"} [capture]
 *
 * @typedef {object} Status
 * @property {"connecting" | "replaying" | "live" | "reconnecting" | "failed" | "closed"} state
 * @property {string} [reason] Why the client is reconnecting or has failed, or "behind" if events arrive late.
 * @property {string} [cell] With the reason "wrong-cell", the cell that owns the sessions.
 *
 * @typedef {object} Gap
 * @property {string} reason "evicted", "unknown-cursor", "dropped" or "interrupted-join".
 * @property {number} [count] The number of dropped events.
 *
 * @typedef {object} Handlers
 * @property {string} [cursor] "now" (the default), "start", a saved cursor, or "last-N" for the newest N events of each session in `filter`.
 * @property {(event: RelayEvent, json: string) => void} [onEvent]
 * @property {(gap: Gap) => void} [onGap] Called when events may be missing. The stream continues.
 * @property {(status: Status) => void} [onStatus]
 *
 * @typedef {Selection & Handlers} Subscription
 * @typedef {{readonly status: Status, readonly cursor: string, close: () => void}} SubscriptionHandle
 * @typedef {Selection & {limit?: number, before?: string | null, since?: string, until?: string, signal?: AbortSignal}} PageQuery
 * @typedef {{next: string | null, cursor: string, recent_cursor?: string, damaged?: true, incomplete?: true}} Page
 * @typedef {{session: string, events: number, first: RelayEvent, latest: RelayEvent}} SessionEntry
 * @typedef {PageQuery & {session?: string, digest?: "all"}} QuestionQuery
 * @typedef {{questions: OpenQuestion[], next: string | null, cursor: string, digest?: number, incomplete?: true, lost_at?: string}} QuestionPage
 * @typedef {{session: string, viewers: number, scope?: "relay"}} ViewerCount In a cluster, `scope` says that the count covers one relay.
 * @typedef {{session: string, agent: string, control?: {accepts?: unknown, ack_window_ms?: unknown}}} Claim
 * @typedef {{type: string, session: string, id?: string} & Record<string, unknown>} Command
 *
 * @typedef {object} OpenQuestion
 * @property {RelayEvent & {session: string}} event The `attention.requested` event.
 * @property {boolean} answerable Whether a command with this client's token can reach the agent now.
 * @property {"terminal" | "unauthorized" | "no-route" | "ambiguous" | "unsupported"} [reason] Why it is not answerable.
 * @property {RelayEvent[]} [updates] The events that moved the question to the agent's terminal.
 * @property {true} [truncated] Set if `event` lacks its payload, which `history` returns.
 *
 * @typedef {object} QuestionWatchOptions
 * @property {(questions: OpenQuestion[], list: {incomplete: boolean}) => void} [onChange] Receives the whole list, newest first.
 * @property {(status: QuestionStatus) => void} [onStatus]
 * @property {number} [refreshMs] How often the list is checked for changes while questions are open. Default: 5000.
 * @property {boolean} [follow] If false, the watch opens no WebSocket and never gives up. The caller follows the events, and calls `refresh`.
 * @property {(ticket: number) => void} [onRead] Called after each successful read, with the latest ticket from `refresh` that the list reflects.
 * @property {(questions: OpenQuestion[]) => void} [onPage] Receives each page of the first list while further pages are being read.
 *
 * @typedef {Status & {error?: unknown}} QuestionStatus The list is current while `state` is "live". `error` is from a failed request.
 * @typedef {{readonly questions: OpenQuestion[], readonly incomplete: boolean, readonly lostAt?: string, readonly status: QuestionStatus, close: () => void}} QuestionWatch
 *
 * @callback Refresh Reads the questions of one session again, or all questions.
 * @param {string} [session]
 * @param {{ifListed?: boolean}} [options] `ifListed` skips a session that has no question in the list.
 * @returns {number} A ticket for `onRead`. Tickets start at 0 and never decrease.
 *
 * @typedef {object} Outcome
 * @property {string} id The command's id. Send it again to repeat an unconfirmed command.
 * @property {"accepted" | "rejected" | "undelivered" | "unconfirmed"} state
 * @property {string} [reason] The agent's reason, or the relay's error code.
 * @property {string} [detail]
 * @property {RelayEvent} [event] The agent's acknowledgement.
 *
 * @typedef {Record<string, any>} Message A protocol frame or an event, as the relay sent it.
 */

export {};
