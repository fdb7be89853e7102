// Requests to the cluster. One server is asked until it fails to answer, then the next.
// Reads are `stale` unless they ask for `CURRENT`, so that the fleet can be looked at while
// there is no leader.
import { tabStorage } from "../storage.js";

/** The limits on an answer count from its last byte: a slow link may take any time in all. */
const ANSWER_MS_MAX = 20_000;
/** Longer than a server waits for a node's agent: a slow agent is no reason to fail over. */
const AGENT_MS_MAX = 130_000;
/** The heartbeats of the event stream come each second. */
const BEAT_MS_MAX = 3000;
const PROBE_MS_MAX = 2000;
/** A server whose state is older than this lags, or is cut off. */
export const STATE_AGE_MS_MAX = 2000;
const WRITE_MS_MAX = 15_000;
const WRITE_RETRY_MS = 400;
const PAGE_RECORDS = 1000;
const NO_AGENT = "The node's agent is not connected, so it cannot be asked.";
export const JSON_TYPE = { "Content-Type": "application/json" };
const FROM_PAGE = { "X-Nodestate-Page": "1" };
const TOKEN_KEY = "nodestate.token";
const OUTCOME_UNKNOWN = "No answer came. Check whether it was done before you try again.";
const CANCELLED = "Nothing was changed, because the form was cancelled.";

/** The query of a read that a form decides by, or that must show a write just made. */
export const CURRENT = { stale: null, consistent: "" };

const others = document.querySelector("meta[name=other-servers]").content.split(" ");
export const origins = [...new Set([location.origin, ...others.filter(Boolean)])];

/** The server that is asked. `left` ends its streams when the page moves on. */
let server = { position: 0, left: new AbortController(), byteAt: 0 };

export const currentOrigin = () => origins[server.position];
export const currentServerLeft = () => server.left.signal;
/** Whether the server that is asked has sent a byte of any answer after a time. */
export const hasSentSince = (at) => server.byteAt > at;
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export const token = {
  get: () => tabStorage.getItem(TOKEN_KEY) ?? "",
  set: (secret) => tabStorage.setItem(TOKEN_KEY, secret),
};

/** An error answer, or with status 0 no answer at all. */
export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Move on to the next server, unless another failed request has done so already. */
export function failOver(failed = server) {
  if (failed === server) moveTo((failed.position + 1) % origins.length);
}

function moveTo(position) {
  const { left } = server;
  server = { position, left: new AbortController(), byteAt: 0 };
  left.abort();
}

/** Ask any server what it can answer at once. Throws if the server does not say. */
export async function askBriefly(origin, path) {
  const response = await fetch(origin + path, {
    cache: "no-store",
    headers: FROM_PAGE,
    signal: AbortSignal.timeout(PROBE_MS_MAX),
  });
  if (!response.ok) throw new ApiError(response.status, "The server does not say.");
  return response;
}

/**
 * Ask a server whether it knows a leader, and how old its state is. One that can hear but not
 * send may know a leader, and get no entries. Throws if the server does not say.
 */
export async function probe(origin) {
  const response = await askBriefly(origin, "/v1/status/leader?stale");
  const hasLeader = Boolean(await response.json());
  const ageMs = Number(response.headers.get("X-Nomad-LastContact"));
  return { hasLeader, ageMs, isCurrent: hasLeader && ageMs <= STATE_AGE_MS_MAX };
}

/** Move to the first other server that says it is current; stay if none does. */
export function seekCurrentServer() {
  const asked = server;
  origins.forEach(async (origin, position) => {
    if (position === asked.position) return;
    const answer = await probe(origin).catch(() => null);
    if (answer?.isCurrent && asked === server) moveTo(position);
  });
}

/** A `signal` that aborts once the limit that was last given to `allow` has passed. */
function watchSilence() {
  const silence = new AbortController();
  const giveUp = () => silence.abort(new DOMException("No byte came.", "TimeoutError"));
  let timer;
  function allow(ms) {
    clearTimeout(timer);
    if (ms < Infinity) timer = setTimeout(giveUp, ms);
  }
  return { signal: silence.signal, allow };
}

/**
 * Send one request, and return the answer's headers and body once its head is there. It is given
 * up if the head takes `headMs`, or if no byte of the body comes for `silenceMs`.
 * `onApplied` gets the index of the last entry that the answer is sure to have, also of a refusal.
 */
export async function request(path, query = {}, options = {}) {
  const { silenceMs = Infinity, headMs = silenceMs, ...rest } = options;
  const { headers, signal, onApplied, ...others } = rest;
  const asked = server;
  const url = new URL(path, currentOrigin());
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values ?? []].flat()) url.searchParams.append(name, value);
  }
  const silence = watchSilence();
  let response;
  try {
    silence.allow(headMs);
    response = await fetch(url, {
      cache: "no-store",
      signal: AbortSignal.any([silence.signal, signal].filter(Boolean)),
      headers: {
        ...FROM_PAGE,
        ...(token.get() && { "X-Nomad-Token": token.get() }),
        ...headers,
      },
      ...others,
    });
  } catch (error) {
    if (error.name !== "AbortError") failOver(asked);
    throw new ApiError(0, "The server does not answer.");
  }
  silence.allow(silenceMs);
  onApplied?.(Number(response.headers.get("X-Nodestate-Applied") ?? Infinity));
  const watched = new TransformStream({
    transform(bytes, controller) {
      asked.byteAt = Date.now();
      silence.allow(silenceMs);
      controller.enqueue(bytes);
    },
    flush: () => silence.allow(Infinity),
  });
  if (response.ok) {
    return new Response(response.body?.pipeThrough(watched), { headers: response.headers });
  }
  // The reason is read first: failing over aborts the requests to this server.
  const reason = await response.text().catch(() => "");
  if (response.status === 503) failOver(asked);
  const isUnreached = /^no path to node/i.test(reason);
  throw new ApiError(response.status, isUnreached ? NO_AGENT : reason.trim());
}

/** The options that give a request up when it is silent, or the page moves to another server. */
export const patience = (path, ...others) => ({
  signal: AbortSignal.any([server.left.signal, ...others]),
  silenceMs: path.startsWith("/v1/client/") ? AGENT_MS_MAX : ANSWER_MS_MAX,
});

export async function read(path, query, options = patience(path)) {
  const response = await request(path, { stale: "", ...query }, options);
  return response.json();
}

/** Read until `signal` aborts. A question that needs a `body` is sent with PUT. */
export async function readUntil(signal, path, query, { body, isText, onApplied }) {
  const options = {
    ...patience(path, signal),
    onApplied,
    ...(body && { method: "PUT", headers: JSON_TYPE, body: JSON.stringify(body) }),
  };
  const response = await request(path, { stale: "", ...query }, options);
  return isText ? response.text() : response.json();
}

/** Read one page until a signal aborts: `{record, index, next, applied}`. */
export async function readPage(path, query, ...signals) {
  let applied;
  const options = { ...patience(path, ...signals), onApplied: (index) => (applied = index) };
  const response = await request(path, { stale: "", ...query }, options);
  return {
    record: await response.json(),
    index: Number(response.headers.get("X-Nomad-Index")),
    next: response.headers.get("X-Nomad-NextToken"),
    applied,
  };
}

/** Read a whole list, a page at a time so that no single answer stalls the browser. */
export async function readList(path, query, convert = (raw) => raw, onApplied) {
  const records = [];
  let next = "";
  do {
    const page = await readPage(path, {
      per_page: PAGE_RECORDS,
      next_token: next,
      ...query,
    });
    onApplied?.(page.applied);
    records.push(...page.record.map(convert));
    next = page.next; // opaque: the server unescapes it
  } while (next);
  return records;
}

/**
 * Write at most once: the idempotency key makes it safe to retry through an election.
 * Returns the answer, or null if it has no body. The error of an unknown outcome has the `key`.
 *
 * Once the signal `cancelled` has aborted, nothing more is sent. A request that is under way
 * is not aborted: that would not undo it, and its answer tells what came of it.
 */
export async function write(path, body, { method = "PUT", query, reason, cancelled } = {}) {
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const headers = {
    ...JSON_TYPE,
    // A retry must not use the token of somebody who has signed in meanwhile.
    "X-Nomad-Token": token.get(),
    "Idempotency-Key": key,
    ...(reason && { "X-Nodestate-Reason": encodeURIComponent(reason.toWellFormed()) }),
  };
  const deadline = Date.now() + WRITE_MS_MAX;
  let mayBeApplied = false;
  while (!cancelled?.aborted && Date.now() < deadline) {
    try {
      const response = await request(path, query, {
        method,
        headers,
        body: JSON.stringify(body),
        ...patience(path),
      });
      return await response.json().catch(() => null);
    } catch (error) {
      if (![0, 502, 503, 504].includes(error.status)) {
        // Refusing a retry, say for an expired token, does not undo an earlier attempt.
        if (mayBeApplied) break;
        throw error;
      }
      mayBeApplied ||= error.status !== 503;
    }
    await sleep(WRITE_RETRY_MS);
  }
  if (mayBeApplied) throw Object.assign(new ApiError(504, OUTCOME_UNKNOWN), { key });
  if (cancelled?.aborted) throw new DOMException(CANCELLED, "AbortError");
  throw new ApiError(503, "The servers take no writes at the moment, so it was not done.");
}

/** Have a node's agent do something. Agents know no idempotency keys: never retried. */
export async function tellAgent(path, body) {
  const options = { method: "PUT", headers: JSON_TYPE, body: JSON.stringify(body) };
  try {
    await request(path, {}, { ...options, ...patience(path) });
  } catch (error) {
    throw [0, 502, 504].includes(error.status) ? new ApiError(504, OUTCOME_UNKNOWN) : error;
  }
}

/**
 * Yield the text of an endless answer as it arrives, beginning with "" once it is open.
 * Throws when `signal` aborts or the page moves to another server. `limits` are those of `request`.
 */
export async function* streamText(path, query, signal, limits) {
  const done = new AbortController();
  try {
    const response = await request(path, query, {
      ...limits,
      signal: AbortSignal.any([signal, done.signal, server.left.signal]),
    });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let piece = { value: "" }; !piece.done; piece = await reader.read()) {
      yield piece.value;
    }
  } finally {
    done.abort();
  }
}

/** Open a WebSocket. It can have no headers, so its first message has the token. */
export function openSocket(path, query) {
  const url = new URL(path, currentOrigin().replace("http", "ws"));
  url.search = new URLSearchParams({ ...query, ws_handshake: true });
  const socket = new WebSocket(url);
  const handshake = JSON.stringify({ version: 1, auth_token: token.get() });
  socket.addEventListener("open", () => socket.send(handshake));
  return socket;
}

/** Yield the event stream's lines; a heartbeat has no `Events`. Silence is a `TimeoutError`. */
export function streamEvents(query, signal) {
  const wanted = { stale: "", details: true, namespace: "*", ...query };
  const limits = { headMs: ANSWER_MS_MAX, silenceMs: BEAT_MS_MAX };
  return streamRecords("/v1/event/stream", wanted, signal, limits);
}

/** Yield the records of an endless answer that has one in each line. */
export async function* streamRecords(path, query, signal, limits) {
  let rest = "";
  for await (const text of streamText(path, query, signal, limits)) {
    const lines = text.split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop();
    for (const line of lines) yield JSON.parse(line);
  }
}
