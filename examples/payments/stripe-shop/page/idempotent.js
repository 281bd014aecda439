// Sends a JSON request that must take effect at most once, even if the page is reloaded.
//
// - Use it only for routes that support the header `Idempotency-Key`. Other routes do their work
//   again for each attempt.
// - The server must identify its callers by a subject, such as the user's id. If it identifies them
//   by their token, a refreshed token is a new caller.
// - The body of an unfinished request stays in `localStorage`. So do not send passwords or card
//   numbers with this module. And do not clear that storage at a logout, or the key is lost.
// - The page needs HTTPS or localhost.
// - For another origin, CORS must allow `Idempotency-Key`, and must expose `X-Idempotent-Replay`,
//   `X-Idempotent-Unfinished` and `Retry-After`. If that origin's login is a cookie, see the comment
//   on `fetch` in `attempt`.
// - A result that arrives during a reload is kept for the next page. The module cannot see a route
//   change in a single-page app, so such an app must show the result on whichever route is open.

// Longer than the server's `wait`, so that a duplicate gets the response of the first attempt.
const ATTEMPT_TIMEOUT_MS = 15_000;
// Longer than the server's `lease`, so that the retries outlast a crash.
const DEADLINE_MS = 60_000;
// Shorter than the server's `retention`, which is at least an hour. After it, a retry runs again.
const MAX_AGE_MS = 50 * 60_000;
const MIN_BACKOFF_MS = 250;
const MAX_BACKOFF_MS = 5000;

// A page keeps running until the next page arrives, but the user may never see what it shows. So
// once the user has started to reload or leave, a finished request stays stored for the next page.
/** @type {Event | null} */
let departure = null;
// A server that renders the page has no `addEventListener`.
globalThis.addEventListener?.("beforeunload", (event) => {
  departure = event;
});
globalThis.addEventListener?.("pageshow", ({ persisted }) => {
  // The Back button has restored this page.
  if (persisted) departure = null;
});

/**
 * How this page has finished each request, by its key.
 *
 * @type {Map<string, Result["state"]>}
 */
const finished = new Map();

/**
 * @typedef {object} Result
 * @property {"done" | "failed" | "accepted" | "unknown" | "blocked"} state
 *   - "done": the request has taken effect.
 *   - "failed": the server has given a final error. If your server stores errors that follow a
 *     write, check `reply` before the user orders again.
 *   - "accepted": the server is still working on the request, which can still fail.
 *   - "unknown": the request may have taken effect.
 *   - "blocked": `send` has sent nothing, because an earlier request is still kept. The other
 *     properties belong to that earlier request.
 * @property {any} data The data of the request. Show this, because the form may have changed.
 * @property {Reply} [reply] The response to the last attempt, if it had one.
 * @property {() => Promise<Result>} [retry] Sends a kept request again, with its key. It is missing
 *   if the request is too old for a safe retry, or if another tab has finished or discarded it.
 * @property {() => void} [discard] Forgets a kept request. A request is kept until it is "done" or
 *   "failed", or until you call this. Call it only if the user can see what became of the request.
 *   If the user is leaving, the next page still finds a request that is done, failed or accepted.
 */

/** @typedef {{ status: number, headers: Headers, body?: any }} Reply */

/**
 * @typedef {object} Kept A request in `localStorage`.
 * @property {string} method
 * @property {string} url
 * @property {string} [body]
 * @property {string} key
 * @property {number} time When `send` was called, in milliseconds since 1970.
 * @property {boolean} isResent True once any tab has called `retry` while the outcome was unknown.
 * @property {Result["state"]} [unseen] The result that arrived while the user was leaving.
 */

/**
 * Returns whoever is logged in now, and the headers that prove it. Returns no `user` if nobody is.
 * If it throws, the attempt is repeated. It needs a timeout of its own.
 *
 * @callback Credentials
 * @param {{ refresh: boolean }} options `refresh` is true after a 401.
 * @returns {Promise<{ user?: string | number, headers?: Record<string, string> }>}
 */

/**
 * Returns the functions for one form. The form has at most one unfinished request, in all tabs.
 *
 * @param {string} name Names the form, such as "order".
 * @param {string | number} user The id of the user for whom the page was shown.
 * @param {Credentials} credentials Is called before each attempt, so that no token is stored.
 * @throws {TypeError} If `user` is not a string or a number.
 */
export function operation(name, user, credentials) {
  // As a string, every object is "[object Object]", so all users would share their requests.
  if (typeof user !== "string" && !Number.isFinite(user)) {
    throw new TypeError(`The operation "${name}" needs its user's id, as a string or a number.`);
  }
  const slot = `idempotent:${name}:${user}`;
  // No event says that a navigation was cancelled, as it is by a download. So a departure counts as
  // cancelled once the user sends this form after it.
  /** @type {Event | null} */
  let cancelled = null;
  /**
   * Ignores a request that this page has left for the next one, unless another page has resent it.
   *
   * @returns {Kept | null}
   */
  const load = () => {
    const request = JSON.parse(localStorage.getItem(slot) ?? "null");
    return request?.unseen && request.unseen === finished.get(request.key) ? null : request;
  };
  /** @param {Kept} request */
  const save = (request) => localStorage.setItem(slot, JSON.stringify(request));
  /**
   * Another tab may have finished or discarded this request, and may have stored a newer one.
   *
   * @param {Kept} request
   */
  const isKept = (request) => tryStorage(load)?.key === request.key;
  /** @param {Kept} request */
  const maySend = (request) => isKept(request) && Math.abs(Date.now() - request.time) < MAX_AGE_MS;

  /**
   * Returns the "unknown" result of a kept request, or null. Call this when the page loads.
   *
   * @returns {Result | null}
   */
  function kept() {
    const request = load();
    return request && unfinished("unknown", request);
  }

  /**
   * Sends `data` as JSON with a new key, and retries for up to a minute. If the request cannot be
   * stored, this throws and sends nothing. It never throws after it has sent the request.
   *
   * @param {"POST" | "PUT" | "PATCH" | "DELETE"} method
   * @param {string} path A URL, which may be relative to the page.
   * @param {any} [data]
   * @returns {Promise<Result>}
   */
  async function send(method, path, data) {
    const earlier = load();
    if (earlier) return unfinished("blocked", earlier);
    cancelled = departure;
    // Another page may retry this request, and the key is valid only for the same URL.
    const url = new URL(path, document.baseURI).href;
    const body = JSON.stringify(data);
    const key = crypto.randomUUID();
    const request = { method, url, body, key, time: Date.now(), isResent: false };
    save(request);
    return run(request);
  }

  /** @param {Kept} request */
  async function resend(request) {
    const isSaved = tryStorage(() => {
      // After a failure, no earlier attempt can have taken effect.
      const isResent = load()?.unseen !== "failed";
      if (isKept(request)) save({ ...request, isResent, unseen: undefined });
      return true;
    });
    return isSaved ? run(request) : unfinished("unknown", request);
  }

  /**
   * @param {Kept} request
   * @returns {Promise<Result>}
   */
  async function run(request) {
    const deadline = Date.now() + DEADLINE_MS;
    let backoff = MIN_BACKOFF_MS;
    let isInDoubt = false;
    /** @type {Reply | undefined} */
    let reply;
    while (maySend(request)) {
      const previousStatus = reply?.status;
      reply = await attempt(request, { refresh: previousStatus === 401 }).catch(noReply);
      // An attempt of an earlier page, or of another tab, may have taken effect.
      const stored = tryStorage(load);
      isInDoubt ||= stored?.key !== request.key || stored.isResent;
      const isRepeated = reply?.status === previousStatus;
      const next = reply ? classify(reply, { isInDoubt, isRepeated }) : "retry";
      if (next === "done" || next === "failed") {
        finish(request, next);
        return { state: next, data: dataOf(request), reply };
      }
      if (next === "accepted") return unfinished("accepted", request, reply);
      if (next === "stop") break;

      // A 401 adds no doubt, because it normally comes from a login check before the handler. The
      // module cannot tell if a handler has returned it after a write.
      isInDoubt ||= reply?.status !== 401;
      // A date in `Retry-After` is ignored.
      const seconds = Number(reply?.headers.get("Retry-After"));
      const delay = seconds >= 1 ? 1000 * seconds : backoff;
      if (Date.now() + delay > deadline) break;
      await new Promise((resolve) => setTimeout(resolve, delay));
      backoff = Math.min(2 * backoff, MAX_BACKOFF_MS);
    }
    return unfinished("unknown", request, reply);
  }

  /**
   * @param {Kept} request
   * @param {{ refresh: boolean }} options
   * @returns {Promise<Reply | undefined>}
   */
  async function attempt(request, options) {
    const login = await credentials(options);
    // The server has separate keys for each user, so it would do the work again for another one.
    if (String(login.user) !== String(user)) return { status: 401, headers: new Headers() };
    // `credentials` may have waited a long time for the user to log in.
    if (!maySend(request)) return undefined;

    const { method, url, body, key } = request;
    // For a cookie login on another origin, add `credentials: "include"` to these options. The
    // server's CORS must then name this page's origin, and allow credentials.
    const response = await fetch(url, {
      method,
      headers: { ...login.headers, "Content-Type": "application/json", "Idempotency-Key": key },
      body,
      // Otherwise the 200 of a login page would look like a success.
      redirect: "manual",
      signal: AbortSignal.timeout(ATTEMPT_TIMEOUT_MS),
    });
    // Reading a truncated body throws, so it counts as no response.
    const text = await response.text();
    const { status, headers } = response;
    const isJson = text !== "" && headers.get("Content-Type")?.includes("json");
    return { status, headers, body: isJson ? JSON.parse(text) : text };
  }

  /**
   * @param {Result["state"]} state
   * @param {Kept} request
   * @param {Reply} [reply]
   * @returns {Result}
   */
  function unfinished(state, request, reply) {
    const retry = maySend(request) ? () => resend(request) : undefined;
    // A page may discard an accepted request by itself, before the user has seen it.
    const discard = () => (state === "accepted" ? finish(request, state) : remove(request));
    return { state, data: dataOf(request), reply, retry, discard };
  }

  /**
   * Removes a request that has its result, unless the next page must show it.
   *
   * @param {Kept} request
   * @param {Result["state"]} state
   */
  function finish(request, state) {
    const stored = tryStorage(load);
    // If the request is marked as unseen, another tab has left it for its own next page.
    if (stored?.key === request.key && !stored.unseen) {
      const isLeaving = departure && departure !== cancelled;
      if (isLeaving) tryStorage(() => save({ ...stored, unseen: state }));
      else remove(request);
    }
    finished.set(request.key, state);
  }

  /** @param {Kept} request */
  function remove(request) {
    if (isKept(request)) tryStorage(() => localStorage.removeItem(slot));
  }

  return { kept, send };
}

/**
 * Returns `undefined` if `localStorage` throws. Once a request has left, an exception would tell the
 * caller that nothing was sent.
 *
 * @template T
 * @param {() => T} access
 */
function tryStorage(access) {
  try {
    return access();
  } catch (error) {
    console.warn("`localStorage` has failed.", error);
  }
}

/**
 * Decides what follows a response.
 *
 * @param {Reply} reply
 * @param {object} earlier
 * @param {boolean} earlier.isInDoubt Whether another attempt may have taken effect.
 * @param {boolean} earlier.isRepeated Whether the previous response had the same status.
 * @returns {"done" | "failed" | "accepted" | "retry" | "stop"}
 */
function classify({ status, headers, body }, { isInDoubt, isRepeated }) {
  const retryOnce = isRepeated ? "stop" : "retry";
  const isSuccess = status >= 200 && status < 300;
  if (headers.has("X-Idempotent-Replay")) return isSuccess ? "done" : "failed";
  if (headers.has("X-Idempotent-Unfinished")) return isSuccess ? "accepted" : "retry";
  // An HTML page may be the maintenance page of a proxy. The server would replay its own page.
  if (isSuccess && headers.get("Content-Type")?.includes("html")) return retryOnce;
  // CORS may hide both headers above. So only a replay shows that a 202 is the request's result.
  if (status === 202) return isRepeated ? "accepted" : "retry";
  if (isSuccess) return "done";
  // `fetch` gives a redirect the status 0.
  if (status === 0 || body?.retry === "never") return "stop";
  if (body?.retry === "same-key" || headers.has("Retry-After")) return "retry";
  if ([408, 425, 429].includes(status) || status >= 500) return "retry";
  // A login check or a proxy can reject a retry although an earlier attempt has taken effect.
  return status === 401 || isInDoubt ? retryOnce : "failed";
}

/** @param {Kept} request */
const dataOf = (request) => request.body && JSON.parse(request.body);

/** @param {unknown} error */
const noReply = (error) => void console.warn("An attempt has got no response.", error);
