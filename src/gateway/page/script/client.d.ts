// `mod.rs` puts client.js before the page's scripts, so its names are in their scope.
declare const RelayClient: typeof import("../client.js").RelayClient;
declare const RelayError: typeof import("../client.js").RelayError;
declare const randomId: typeof import("../client.js").randomId;
declare const ACK_TYPES: string[];
declare function fetchWhole(url: URL, init: RequestInit): Promise<Response>;
type RelayClient = import("../client.js").RelayClient;
type Claim = import("../client.js").Claim;
type Gap = import("../client.js").Gap;
type LinkStatus = import("../client.js").Status;
type RelayEvent = import("../client.js").RelayEvent;
