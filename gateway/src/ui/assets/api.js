// HTTP requests to the node that served the page, with the API key if there is one.

const KEY_STORAGE = "starling-key";
const TIMEOUT_MS = 20_000;

/** A response with an error status. */
export class ApiError extends Error {
  constructor({ status, headers }, error) {
    super(error?.message ?? `HTTP ${status}`);
    this.status = status;
    this.code = error?.code;
    this.requestId = headers.get("x-request-id");
  }
}

/** A request that got no complete response. */
export class ConnectionError extends Error {}

export const apiKey = {
  get: () => sessionStorage.getItem(KEY_STORAGE),
  set: (key) => sessionStorage.setItem(KEY_STORAGE, key),
  clear: () => sessionStorage.removeItem(KEY_STORAGE),
};

export async function request(path, options) {
  const headers = { ...options.headers };
  if (apiKey.get()) headers.authorization = `Bearer ${apiKey.get()}`;
  const response = await fetch(path, { ...options, headers, cache: "no-store" });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw new ApiError(response, body?.error);
}

export async function fetchJson(path) {
  try {
    const response = await request(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return await response.json();
  } catch (error) {
    throw error instanceof ApiError ? error : new ConnectionError(error.message);
  }
}

export const fetchData = (resource) => fetchJson(`/ui/data/${resource}`);
