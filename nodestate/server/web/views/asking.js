// What the page's copy lacks is read for what is on the screen, a few requests at a time:
// a browser has six connections to a server, and a list may have 1,000 failing jobs.
import { useEffect, useRef, useState } from "../html.js";
import { ApiError, readUntil, sleep } from "../live/api.js";
import { failureOf } from "../live/failures.js";
import { addressesOf, fleet, keepAllocation } from "../live/fleet.js";
import { redrawSoon } from "../live/redraw.js";
import { splitKey } from "../route.js";

const AGENT_MS_MAX = 5000;
const RETRY_MS = 5000;

/** Returns a function that runs a task in its turn, with at most `width` at once. */
function queue(width) {
  const waiting = [];
  let free = width;
  return async (signal, task) => {
    if (free) free--;
    else await new Promise((resolve) => waiting.push(resolve));
    try {
      signal.throwIfAborted();
      return await task();
    } finally {
      if (waiting.length) waiting.shift()();
      else free++;
    }
  };
}

// Two queues, so that agents which hang do not hold up what the servers know.
const [serversQueue, agentsQueue] = [queue(2), queue(2)];

export const askServers = (signal, path, query) =>
  serversQueue(signal, () => readUntil(signal, path, query, {}));

/** Ask the agent of an allocation's node. */
export async function askAgent(signal, nodeId, path, query, options = {}) {
  if (fleet.nodes.get(nodeId)?.state === "down") throw new Error("Its node is down.");
  return agentsQueue(signal, async () => {
    // Not `AbortSignal.timeout`, on which the page would leave a server that is well.
    const late = new AbortController();
    const timer = setTimeout(() => late.abort(), AGENT_MS_MAX);
    try {
      return await readUntil(AbortSignal.any([signal, late.signal]), path, query, options);
    } catch (error) {
      if (!late.signal.aborted) throw error;
      throw new ApiError(504, "The node's agent does not answer.");
    } finally {
      clearTimeout(timer);
    }
  });
}

/** Returns a ref for an element, and whether that element is on the screen. */
export function useInSight() {
  const element = useRef();
  const [isInSight, setInSight] = useState(false);
  useEffect(() => {
    const observer = new IntersectionObserver((all) =>
      setInSight(all.at(-1).isIntersecting),
    );
    observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return [element, isInSight];
}

/**
 * Call `load(signal)` when `version` changes and every `ms`, unless `load` is false.
 * Returns `{value}` or `{error}` of the latest call that has ended, at first neither.
 */
export function usePolled(load, version, ms) {
  const [result, setResult] = useState({});
  const latest = useRef();
  latest.current = { load, version };
  useEffect(() => {
    if (!load) return;
    const unmounted = new AbortController();
    const { signal } = unmounted;
    (async () => {
      // A new version does not abort a call: one that keeps changing would never be read.
      for (let shown, dueAt = 0; !signal.aborted; await sleep(500)) {
        const { load, version } = latest.current;
        if (!load || document.hidden || (version === shown && Date.now() < dueAt)) continue;
        const next = await load(signal).then(
          (value) => ({ value }),
          (error) => ({ error }),
        );
        if (!signal.aborted) setResult(next);
        [shown, dueAt] = [version, Date.now() + ms];
      }
    })();
    return () => unmounted.abort();
  }, [Boolean(load)]);
  return result;
}

const isUnread = (id) => fleet.allocations.has(id) && !fleet.allocations.get(id).addresses;

/** Events bring an allocation's `addresses` and `failure` along. This reads the others'. */
export function useDetails(allocations) {
  const ids = allocations.filter((one) => one && !one.addresses).map((one) => one.id);
  const load = (signal) => Promise.all(ids.map((id) => readDetails(signal, id)));
  usePolled(ids.length > 0 && load, ids.join(), RETRY_MS);
}

const readDetails = (signal, id) =>
  serversQueue(signal, async () => {
    if (!isUnread(id)) return;
    const query = {
      namespace: splitKey(fleet.allocations.get(id).jobKey)[1],
      prefix: id,
      fields: "AllocatedResources,TaskStates,DeploymentStatus",
    };
    const [found] = await readUntil(signal, "/v1/allocations", query, {});
    if (!isUnread(id)) return; // an event has come, which may be newer
    keepAllocation({
      ...fleet.allocations.get(id),
      addresses: found?.AllocatedResources ? addressesOf(found.AllocatedResources) : [],
      failure: found ? failureOf(found) : null,
    });
    redrawSoon();
  });
