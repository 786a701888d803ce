// Checks which events a new subscription skips.
import assert from "node:assert/strict";
import { test } from "node:test";
import { StreamPosition } from "../../client/position.js";

const EVENT = { id: "1", type: "run.started", time: "", source: "aep://agent", agent: "agent", session: "s" };

/** Returns a handler, and its position after `EVENT` has followed the cursor "saved". */
function afterEvent() {
  const onEvent = () => {};
  const position = new StreamPosition("saved", onEvent);
  assert.ok(position.admit(EVENT));
  return { onEvent, position };
}

test("only the same handler at the same cursor skips what it has received", () => {
  const { onEvent, position } = afterEvent();
  assert.equal(position.next("saved", onEvent).admit(EVENT), false);
  assert.equal(position.next("earlier", onEvent).admit(EVENT), true);
  assert.equal(position.next("saved", () => {}).admit(EVENT), true);
});

test("a subscription is resumed only after it has closed, and only once", () => {
  const { onEvent, position } = afterEvent();
  const isDelivered = () => new StreamPosition("now").next("saved", onEvent).admit(EVENT);
  assert.equal(isDelivered(), true);
  position.keepForHandler();
  assert.deepEqual([isDelivered(), isDelivered()], [false, true]);
});

test("a handler that has stopped at one cursor in several subscriptions resumes each without repeats", () => {
  for (const order of ["idle first", "idle last"]) {
    const { onEvent, position } = afterEvent();
    const closed = [new StreamPosition("saved", onEvent), position];
    for (const each of order === "idle first" ? closed : closed.reverse()) each.keepForHandler();
    const isDelivered = () => new StreamPosition("now").next("saved", onEvent).admit(EVENT);
    assert.deepEqual([isDelivered(), isDelivered(), isDelivered()], [false, false, true], order);
  }
});

test("new handlers get an event every time, unless each replaces itself during the replay", () => {
  for (const replacement of ["in the handler", "in the handler, when live", "from outside"]) {
    let { position } = afterEvent();
    const replace = () => void (position = position.next("saved", () => {}));
    const deliveries = [1, 2, 3].map(() => {
      if (replacement === "from outside") replace();
      else position.deliver(replace);
      if (replacement.endsWith("live")) position.endReplay();
      return position.admit(EVENT);
    });
    const isLoop = replacement === "in the handler";
    assert.deepEqual(deliveries, [true, !isLoop, !isLoop], replacement);
  }
});
