// Finds out what came of a write that got no answer, without sending that write again.
import {
  currentOrigin,
  JSON_TYPE,
  patience,
  probe,
  request,
  sleep,
  token,
  write,
} from "./api.js";

const SETTLE_PATH = "/v1/idempotency-key/settle";
const ASK_AGAIN_MS = 1000;
/** Far less than the day for which the servers keep a key: a dropped key looks unused. */
const ASKING_MS_MAX = 3600_000;
const NOT_DONE = "It was not done, and will not be.";
const HALTED = "It was not sent, because an earlier request got no answer in time.";

/**
 * Returns a `write` for the requests of one action. If one gets no answer, it calls `onUnknown`,
 * and waits until the servers tell the outcome. Then it returns null, or throws.
 *
 * After that wait it sends nothing more: the user has agreed to the action for then, not for
 * whenever the servers are back.
 */
export function writer(onUnknown, cancelled) {
  let hasWaited = false;
  return async (path, body, options) => {
    if (hasWaited && !cancelled?.aborted) throw new Error(HALTED);
    const secret = token.get();
    try {
      return await write(path, body, { ...options, cancelled });
    } catch (error) {
      if (!error.key) throw error;
      hasWaited = true;
      onUnknown();
      const settled = await settle(error.key, secret);
      if (!settled) throw error;
      if (!settled.Index) throw new Error(NOT_DONE);
      return null;
    }
  };
}

/**
 * Have the servers withdraw the write with this idempotency key, unless they have applied it.
 * Reading the record would not do: a frozen server may apply the write after the read.
 * Returns their answer, or null if they cannot tell.
 */
async function settle(key, secret) {
  const deadline = Date.now() + ASKING_MS_MAX;
  const options = { method: "PUT", headers: JSON_TYPE, body: JSON.stringify({ Key: key }) };
  for (; ; await sleep(ASK_AGAIN_MS)) {
    // Without a leader, each try would make the page move to the next server.
    const server = await probe(currentOrigin()).catch(() => null);
    // To another token, the key looks unused.
    if (token.get() !== secret || Date.now() > deadline) return null;
    if (!server?.isCurrent) continue;
    try {
      const response = await request(
        SETTLE_PATH,
        {},
        { ...options, ...patience(SETTLE_PATH) },
      );
      return await response.json();
    } catch (error) {
      if (error.status >= 400 && error.status < 500 && error.status !== 429) return null;
    }
  }
}
