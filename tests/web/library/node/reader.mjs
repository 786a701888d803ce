// Follows a conversation with the npm package's reader, and prints its state as a line of JSON after each change. It
// stops the open turn on SIGINT.
//
//     node reader.mjs CONVERSATION
import { RelayClient } from "aep-relay-client";
import { Conversation } from "aep-relay-client/answers";

const client = new RelayClient({ url: process.env.RELAY_URL ?? "", token: process.env.RELAY_TOKEN });
const conversation = await Conversation.open(client, process.argv[2]);

function printState() {
  const messages = conversation.messages.map(({ role, text }) => `${role}: ${text}`);
  const states = conversation.turns.map(({ state }) => state);
  console.log(JSON.stringify({ messages, states, text: conversation.openTurn?.text ?? "" }));
}

process.on("SIGINT", async () => console.log(JSON.stringify({ stop: (await conversation.cancel())?.state })));
conversation.onChange(printState);
printState();
