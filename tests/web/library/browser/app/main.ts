// An application that uses the npm package. Each `@ts-expect-error` fails the build if a declaration is too loose.
import { RelayClient, RelayError, type Outcome, type RelayEvent, type SubscriptionHandle } from "aep-relay-client";
// The test saves this copy from the relay.
import { RelayClient as CopiedClient } from "./client.js";

const shown: string[] = [];
const show = (event: RelayEvent): number => shown.push(`${event.session}:${event.seq}`);

function follow(url: string): SubscriptionHandle {
  return new RelayClient({ url }).subscribe({ cursor: "start", onEvent: show });
}

function createWithoutUrl(): RelayClient {
  // @ts-expect-error `url` is required.
  return new RelayClient({ token: "sesame" });
}

/** Only the compiler checks this function. */
export async function checkTypes(client: RelayClient, error: RelayError): Promise<[Outcome["state"], number]> {
  // @ts-expect-error There is no such capture ceiling.
  client.connect({ capture: "some" });
  // @ts-expect-error There is no such state.
  client.subscribe({ onStatus: ({ state }) => state === "open" });
  // @ts-expect-error An event may have no `seq`.
  (await client.history("s")).events[0].seq.toFixed();
  // @ts-expect-error A command needs a session.
  await client.command({ type: "control.pause" });
  return [(await client.command({ type: "control.pause", session: "s" })).state, error.status];
}

interface ToolData {
  tool: string;
}

/** Only the compiler checks this function. */
export function checkAttributes(client: RelayClient, event: RelayEvent, data: ToolData, severity: string): RelayEvent {
  const names: (string | undefined)[] = [event.run, event.step, event.subject, event.cause, event.severity, event.capture];
  // @ts-expect-error An epoch is a number.
  names.push(event.epoch);
  // @ts-expect-error An extension attribute can have any type.
  names.push(event.team);
  client.watchQuestions({ onChange: (questions) => questions.map(({ event }) => event.session.length) }).close();
  // Code from when these attributes were `unknown` casts them, and builds events from loosely typed values.
  names.push((event.data as ToolData).tool, event.severity as string);
  return { id: "e1", type: "tool.requested", time: "now", source: "test", agent: "coder", severity, data };
}

Object.assign(window, { shown, follow, createWithoutUrl, CopiedClient });
