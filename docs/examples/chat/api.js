// Calls the chat's server.

export const RETRY_MS = 2000;

/** Returns a route's JSON. Throws an error with `status` if the server refuses. @param {string} method @param {string} path */
export async function callServer(method, path, timeoutMs = 30_000) {
  const response = await fetch(`/api/${path}`, { method, signal: AbortSignal.timeout(timeoutMs) });
  if (!response.ok) throw Object.assign(new Error(`${method} ${path} failed with HTTP ${response.status}`), { status: response.status });
  return response.json();
}

/** Repeats a call while the server is down or busy. @template T @param {() => Promise<T>} call */
export async function withRetries(call) {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      const { status } = /** @type {{status?: number}} */ (error);
      if (status !== undefined && status !== 429 && status < 500) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}
