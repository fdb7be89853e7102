// Reads tasks' logs: several at once on one connection, or far back, one after the other.
import { currentServerLeft, request, streamRecords } from "./api.js";
import { isLive } from "./fleet.js";

/** What one connection carries; the servers' `MERGED_LOGS_MAX`. */
export const FOLLOWED_MAX = 50;
/** What a search or a download reads, of all its logs together. */
export const READ_BYTES_MAX = 64 << 20;
export const READ_LOGS_MAX = 1000;
export const MATCHES_MAX = 1000;
const LINE_CHARACTERS_MAX = 100_000;
const MATCH_CHARACTERS_MAX = 2000;
const TERMINAL_CODES = /\x1b\[[0-9;?]*[A-Za-z]/g;

/** How agents and servers say that a directory, an allocation or its node is not there. */
const MISSING =
  /no such file or directory|unknown (allocation|node)|not found on client|(alloc|node) not found/i;
export const COLLECTED = "The allocation has ended, and this is not kept on its node.";

/** Why a log or a file was not read. That an ended allocation's are gone is no fault. */
export const whyUnread = (allocation, message) =>
  !isLive(allocation) && MISSING.test(message) ? COLLECTED : message;

export const withoutCodes = (text) => text.replace(TERMINAL_CODES, "");

/** Yield `{source, text}` or `{source, failure}`, from the last `query.offset` bytes on. */
export async function* mergedPieces(allocations, query, signal) {
  const byId = new Map(allocations.map((one) => [one.id, one]));
  const decoders = new Map();
  const path = `/v1/client/fs/merged-logs/${[...byId.keys()].join()}`;
  for await (const { AllocID, Data = "", Error } of streamRecords(path, query, signal)) {
    let bytes = toBytes(atob(Data));
    if (!decoders.has(AllocID)) {
      decoders.set(AllocID, new TextDecoder());
      // A log that is longer than what was asked for begins within a line.
      const start = bytes.indexOf(10) + 1;
      if (bytes.length >= query.offset && start < bytes.length)
        bytes = bytes.subarray(start);
    }
    const text = decoders.get(AllocID).decode(bytes, { stream: true });
    const source = byId.get(AllocID);
    yield { source, text, failure: Error && whyUnread(source, Error) };
  }
}

export function toBytes(text) {
  const bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return bytes;
}

/** How far a search or a download has come, and what it has left out. */
export function newProgress(allocations) {
  const wanted = allocations.slice(0, READ_LOGS_MAX);
  const bytesEach = Math.floor(READ_BYTES_MAX / wanted.length);
  return { wanted, bytesEach, done: 0, bytes: 0, cut: 0, failures: new Map() };
}

/** Yield the end of one log in pieces. A failure is noted in `progress`, and ends it. */
async function* readEnd(allocation, log, progress, signal) {
  const done = new AbortController();
  const query = { ...log, plain: true, origin: "end", offset: progress.bytesEach };
  let left = progress.bytesEach;
  try {
    const response = await request(`/v1/client/fs/logs/${allocation.id}`, query, {
      signal: AbortSignal.any([signal, done.signal, currentServerLeft()]),
    });
    const reader = response.body.getReader();
    // Nomad's agent reads on for as long as the log grows.
    while (left > 0) {
      const piece = (await reader.read()).value?.subarray(0, left);
      if (!piece) break;
      left -= piece.length;
      progress.bytes += piece.length;
      yield piece;
    }
  } catch (error) {
    signal.throwIfAborted();
    progress.failures.set(
      allocation,
      error.status ? whyUnread(allocation, error.message) : "The connection broke.",
    );
  } finally {
    done.abort();
  }
  progress.done++;
  if (!left) progress.cut++;
}

/** Count the lines with the lower-case text in `progress.count`; keep the last in `.lines`. */
export async function searchLogs(log, wanted, progress, signal) {
  Object.assign(progress, { count: 0, lines: [] });
  function look(source, text) {
    const plain = withoutCodes(text);
    if (!plain.toLowerCase().includes(wanted)) return;
    for (const line of plain.split("\n")) {
      const at = line.toLowerCase().indexOf(wanted);
      if (at < 0) continue;
      const start = line.length > MATCH_CHARACTERS_MAX ? Math.max(0, at - 200) : 0;
      const end = start + MATCH_CHARACTERS_MAX;
      const shown =
        (start ? "…" : "") + line.slice(start, end) + (end < line.length ? "…" : "");
      progress.lines.push({ key: progress.count++, source, text: shown });
    }
    progress.lines = progress.lines.slice(-MATCHES_MAX);
  }
  for (const allocation of progress.wanted) {
    const decoder = new TextDecoder();
    let rest = "";
    for await (const piece of readEnd(allocation, log, progress, signal)) {
      rest += decoder.decode(piece, { stream: true });
      let end = rest.lastIndexOf("\n") + 1;
      if (rest.length - end > LINE_CHARACTERS_MAX) end = rest.length;
      look(allocation, rest.slice(0, end));
      rest = rest.slice(end);
    }
    look(allocation, rest);
  }
}

/** Return the logs byte for byte, each below the line `titleOf(allocation)` if there is one. */
export async function collectLogs(log, titleOf, progress, signal) {
  const parts = [];
  for (const allocation of progress.wanted) {
    if (titleOf) parts.push(`${parts.length ? "\n" : ""}==> ${titleOf(allocation)} <==\n`);
    for await (const piece of readEnd(allocation, log, progress, signal)) parts.push(piece);
    const failure = progress.failures.get(allocation);
    if (titleOf && failure) parts.push(`\n==> incomplete: ${failure} <==\n`);
  }
  return new Blob(parts, { type: "application/octet-stream" });
}
