// @ts-check
// The error of a refused HTTP request.

/** The statuses with which proxies also refuse access, and the only error codes that the relay sends with them to this client. */
const ACCESS_STATUSES = [401, 403];
const ACCESS_CODES = ["unauthorized", "forbidden-origin"];

/** An HTTP request that the relay refused, or that another server answered. */
export class RelayError extends Error {
  /** @param {number} status @param {{error?: string, detail?: string, cell?: string}} body */
  constructor(status, { error, detail, cell }) {
    const isRelayCode =
      typeof error === "string" &&
      (ACCESS_STATUSES.includes(status) ? ACCESS_CODES.includes(error) : /^[a-z-]+$/.test(error));
    const said = detail || error;
    super(
      isRelayCode ? said : `another server answered in place of the relay (HTTP ${status}${said ? `: ${said}` : ""})`,
    );
    this.name = "RelayError";
    this.status = status;
    this.code = error;
    /** With the code "wrong-cell", the cell that owns the session. */
    this.cell = cell;
    /** Whether the response came from a proxy, a firewall or a login page. Its status then says nothing about the token. */
    this.isForeign = !isRelayCode;
  }
}
