// @ts-check
// Decides when the page is drawn, and moves nodes without disturbing the user.

export const pacing = {
  /** Draws the whole page. `main.js` sets it. */
  onFrame() {},
  /** Whether a frame has been requested. */
  isDrawDue: false,
  /** The earliest time for the next frame. */
  nextDraw: 0,
  /** While a pointer is pressed nothing moves until this time, so that a click lands on what was pressed. */
  pressedUntil: 0,
};

/** Schedules a frame. Drawing takes at most a fifth of the time, so that the page keeps up with its events. */
export function redraw() {
  if (pacing.isDrawDue) return;
  pacing.isDrawDue = true;
  const frame = () => {
    pacing.isDrawDue = false;
    const began = performance.now();
    if (began < pacing.pressedUntil) return;
    pacing.onFrame();
    pacing.nextDraw = began + Math.max(50, 5 * (performance.now() - began));
  };
  setTimeout(() => requestAnimationFrame(frame), pacing.nextDraw - performance.now());
}

/** Makes `nodes` the children of `parent`. Nodes that stay keep their focus. @param {Element} parent @param {Element[]} nodes */
export function arrange(parent, nodes) {
  const wanted = new Set(nodes);
  const focused = document.activeElement;
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  let next = parent.firstElementChild;
  for (const node of nodes) {
    if (node === next) next = node.nextElementSibling;
    else parent.insertBefore(node, next);
  }
  // Moving a node takes its focus away.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}
