// @ts-check
// Shows the state of the connection, and waits while a proxy answers in place of the relay. Both pages use this file.
//
// A page that is signed out shows nothing. The user signs in in a new tab, and if they are the same user, this one
// continues with its cursor and its typed text. A sign-on proxy starts a new sign-in for each request that it redirects,
// which breaks the one in progress. A page that is signed out therefore makes no request but this file's probes.
import { ForeignAnswer, admittedUser, probeRelay, relayJson, tokenHeader } from "./answers.js";
import { $, setContentDetached, setText } from "./elements.js";
import { admittedToken } from "./token.js";
import { confirmUser } from "./user.js";

/** Milliseconds between two probes while another server answers. */
const PROBE_INTERVAL = 2000;
/** Maximum milliseconds without a probe while the user signs in in another tab. */
const SIGN_IN_TIME = 120_000;

/** The latest arguments of `showLink`. */
export const shownLink = { kind: "connecting", text: "connecting" };

/** Shows the state of the connection, unless the page is signed out. @param {string} kind @param {string} text */
export function showLink(kind, text) {
  Object.assign(shownLink, { kind, text });
  $("link").dataset.state = signOn.isSignedOut ? "away" : kind;
  setText($("link"), signOn.isSignedOut ? "signed out" : text);
}

export const signOn = {
  /** The page sets these: the relay's root, and a route that needs a token, with a member of its response. */
  route: { root: "", path: "", member: "" },
  /** Called when `isSignedOut` has changed. */
  onChange() {},
  isSignedOut: false,
  /** Set while another server answers. Resolves when that ends. @type {Promise<void> | undefined} */
  waiting: undefined,
  /** The first probe, while it is in flight. @type {Promise<void> | undefined} */
  checking: undefined,
  /** When the user last pressed "Sign in". */
  pressedAt: 0,
};

/** Finds out whether another server answers, after a request or a connection has failed. Returns whether the page is signed out. */
export async function checkSignOn() {
  if (!signOn.waiting) {
    signOn.checking ??= findForeignAnswer().then((answer) => {
      signOn.checking = undefined;
      if (answer) signOn.waiting = waitForRelay(answer);
    });
    await signOn.checking;
  }
  return signOn.isSignedOut;
}

/**
 * Returns the answer of a server that asks for a sign-in or claims success. An outage is neither.
 * @param {ForeignAnswer} [previous] The result if no server answers.
 */
async function findForeignAnswer(previous) {
  const { root, path, member } = signOn.route;
  const token = admittedToken();
  // oauth2-proxy and others refuse a request for JSON without starting a sign-in.
  const headers = { ...tokenHeader(token), accept: signOn.isSignedOut ? "application/json" : "*/*" };
  try {
    const user = await admittedUser(root, headers);
    // A proxy may leave `/healthz` open. It may also replace the body of the relay's 401, so that must not be provoked.
    if (user !== null || token === "") await relayJson(await probeRelay(root + path, headers), member);
    if (token !== null) confirmUser(user);
  } catch (error) {
    if (!(error instanceof ForeignAnswer)) return previous;
    // Only the relay can end a sign-out, because only it can say who has signed in.
    if (!error.asksForSignIn && signOn.isSignedOut) return previous;
    if (error.asksForSignIn || error.ok) return error;
  }
  return undefined;
}

/** @param {ForeignAnswer | undefined} answer */
async function waitForRelay(answer) {
  const isSigningIn = () => !document.hasFocus() && Date.now() - signOn.pressedAt < SIGN_IN_TIME;
  for (; answer; answer = await findForeignAnswer(answer)) {
    showForeignAnswer(answer);

    do await new Promise((resolve) => setTimeout(resolve, PROBE_INTERVAL));
    while (isSigningIn());
  }

  signOn.waiting = undefined;
  showForeignAnswer(undefined);
}

/** @param {ForeignAnswer | undefined} answer */
function showForeignAnswer(answer) {
  const isSignedOut = !!answer?.asksForSignIn;
  $("signed-out").hidden = !isSignedOut;
  $("foreign").hidden = !answer || isSignedOut;
  if (answer) setText($("foreign"), `This page is out of date: ${answer.message}. Check the proxy's configuration.`);
  if (isSignedOut === signOn.isSignedOut) return;

  signOn.isSignedOut = isSignedOut;
  setContentDetached(isSignedOut);
  showLink(shownLink.kind, shownLink.text);
  signOn.onChange();
}

$("sign-in").onclick = $("sign-in").onauxclick = () => void (signOn.pressedAt = Date.now());
