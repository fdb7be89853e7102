// Turns entries of the server's history into lines that say who did what, and why.
import { join, shortId, some, when } from "../format.js";

/** The same change to many records is one line while they follow each other this fast. */
const LINE_PAUSE_MS = 10_000;
/** The same where a reason says that they belong together. */
const REASONED_PAUSE_MS = 300_000;

/**
 * For each kind `[fact, verb, sign, the field that says why]`; the first that fits counts.
 * The facts of a change are its action, the operation, and `Name:before>after` of each field.
 */
const RULES = {
  node: [
    [/^created/, "joined", "ready"],
    [/^removed/, "purged", "closed"],
    [/^DoubtedUntil:null/, "fell silent", "waited"],
    [/^Status:.*>(down|disconnected)/, "went down", "down"],
    [/^Status:(down|disconnected)/, "came back", "ready"],
    [/^node\.end_doubt/, "no longer awaited", "closed"],
    [/^Conditions\.unreachable\.Status:unhealthy/, "heard again", "ready"],
    [/^node\.suspect/, "became unreachable", "unhealthy"],
    [/^node\.hold|^Holds\[rule:[^\]]*]:null/, "held", "closed"],
    [/^node\.(release_hold|end_holds)|^Holds\[rule:[^\]]*]:.*>null/, "released", "ready"],
    [/^Drain:false/, "began to drain", "draining"],
    [/^LastDrain.Status:.*>complete/, "drained", "closed"],
    [/^Drain:true/, "stopped draining", "ready"],
    [/^SchedulingEligibility:eligible|^Holds\[eligibility]:null/, "closed", "closed"],
    [/^SchedulingEligibility:/, "opened", "ready"],
    [/^Status:.*>ready/, "became ready", "ready"],
    [/^Status:/, "restarted", "starting"],
    [/^/, "changed", "ready"],
  ],
  job: [
    [/^job\.(force_)?launch/, "launched"],
    [/^job\.dispatch/, "dispatched"],
    [/^garbage/],
    [/^created/, "registered"],
    [/^removed/, "purged"],
    [/^Stop:false/, "stopped"],
    [/^job\.scale/, "scaled"],
    [/^job\.revert/, "reverted"],
    [/^Version:/, "updated"],
  ],
  deployment: [
    [/^created/, "began to deploy"],
    [/^Status:.*>failed/, "failed to deploy", "down", /^StatusDescription/],
    [/^Status:.*>successful/, "deployed"],
    [/\.Promoted:false/, "promoted its canaries"],
    [/^Status:.*>paused/, "paused its deployment"],
    [/^Status:paused>running/, "resumed its deployment"],
  ],
  allocation: [
    [/^created/, "placed"],
    [/^ClientStatus:.*>failed/, "failed", "down", /^Failure$|\.Events$|^ClientDescription/],
    [/^ClientStatus:.*>lost/, "lost", "down", /^DesiredDescription/],
    [/^ClientStatus:lost>unknown/, "taken back"],
    [/^ClientStatus:.*>unknown/, "disconnected", "down"],
    [/^DesiredStatus:run/, "told to stop", "job", /^DesiredDescription/],
    [/^ClientDescription:.*>allocation exceeded max_run/, "timed out", "down"],
    [/^ClientStatus:.*>complete/, "ended"],
    [/\.Restarts:/, "restarted", "job", /^Failure$/],
    [/^ClientStatus:.*>running/, "started"],
    [/^DeploymentStatus.Healthy:.*>false/, "became unhealthy", "down"],
    [/^JobVersion:/, "updated in place"],
  ],
  service: [
    [/^Health:.*>(critical|warning)/, "became unhealthy", "down"],
    [/^Health:.*>passing/, "became healthy"],
    [/^Health:.*>disconnected/, "disconnected", "down"],
    [/^Health:.*>unreachable/, "became unreachable", "down"],
    [/^Health:.*>stopping/, "told to stop"],
  ],
  leader: [[/^/, "became the leader", "go"]],
  member: [
    [/^created/, "joined the servers", "go"],
    [/^removed/, "left the servers", "go"],
    [/^Voter:false/, "became a voter", "go"],
  ],
  restore: [[/^/, "restored", "go"]],
  setting: [[/^Step:/, "made a step", "go", /^Step$/]],
};
/** What a node's field is about, by the first part of its path. */
const NODE_PARTS = {
  Meta: "metadata",
  Attributes: "attributes",
  Drivers: "drivers",
  NodeResources: "resources",
  ReservedResources: "resources",
  Resources: "resources",
  Reserved: "resources",
  HostVolumes: "volumes",
  HostNetworks: "networks",
  HTTPAddr: "address",
  Address: "address",
  TTL: "TTL",
  Name: "name",
  Datacenter: "datacenter",
  NodeClass: "class",
  NodePool: "pool",
  DrainStrategy: "drain",
  LastDrain: "drain",
  Holds: "holds",
  Conditions: "conditions",
};
const FIELDS_TOLD_MAX = 3;
/** The lines that one entry gets for its nodes with the same verb. */
const VERB_LINES_MAX = 3;
const VALUE_CHARACTERS_MAX = 60;
const ROUTINE_VERBS =
  /^(placed|told to stop|started|ended|updated in place|changed|created|began to deploy|launched|became ready)/;
const PLAIN_VERBS = { created: "created", updated: "changed", removed: "deleted" };
const VERB_WORDS = Object.values(RULES).flatMap((rules) =>
  rules.flatMap(([, verb = ""]) => [verb, ...verb.split(" ")]),
);

/** The server does not know the page's verbs, so the page has to search for these itself. */
export const isVerb = (text) => text.length > 3 && VERB_WORDS.includes(text);

/** The name of a token; nothing for servers, agents and requests without a token. */
export function actorName(actor = "", name = "") {
  return name || (/^[0-9a-f]{8}-/.test(actor) ? `token ${shortId(actor)}` : "");
}

/** Who holds: the owner, or for a built-in owner whoever closed or drained the node. */
export const holderOf = (hold) =>
  hold.Owner === "eligibility"
    ? actorName(hold.Actor, hold.ActorName) || "somebody"
    : hold.Owner;

/** "by oncall: packet loss", unless the verb has said by whom. */
export const causeOf = ({ verb = "", person, why }) =>
  join([person && !verb.includes(`by ${person}`) && `by ${person}`, why], ": ");

/** What servers and agents do all day steps back behind what people do, and trouble. */
export const isRoutine = ({ who, reason, verb }) =>
  !reason && /^(servers|agent)$/.test(who) && ROUTINE_VERBS.test(verb);

/** An entry's changes, each with its words; one that `isMinor` is bookkeeping. */
export function changesOf(entry) {
  const { Actor: actor, Operation: operation } = entry;
  // "node.register" does not imply an agent: people register external nodes.
  const isAgent =
    actor.startsWith("client:") ||
    /^(allocation.report|service.update|node.(status|events))/.test(operation);
  const person = actorName(actor, entry.ActorName);
  const common = {
    index: entry.Index,
    at: Date.parse(entry.Time) || 0,
    operation,
    person,
    who: person || (actor === "server" ? "servers" : isAgent ? "agent" : actor),
    by: entry.ActorName || (isAgent && !person ? "" : actor),
  };
  const changes = entry.Changes.map((raw) => ({ ...common, ...describe(raw, entry) }));
  // What somebody gave a reason for is never bookkeeping alone.
  if (entry.Reason && changes.every((one) => one.isMinor)) {
    for (const change of changes) change.isMinor = false;
  }
  // Except the notes that a tool keeps in its hold.
  for (const change of changes) {
    change.isMinor ||=
      change.fields?.length > 0 &&
      change.fields.every((one) => /^Holds\[.*]\.Meta/.test(one.Name));
  }
  shareCauses(changes.filter((one) => one.kind === "node"));
  // Except for nodes, the server shows only an entry's first records, and counts the others.
  for (const [kind, shown] of Map.groupBy(changes, (one) => one.kind)) {
    const last = shown.findLast((one) => !one.isMinor) ?? shown.at(-1);
    last.unshown = entry.Counts[kind] - shown.length;
    last.isMinor &&= !last.unshown;
  }
  return changes;
}

/** An import that gives each of 500 nodes its own serial number is one line, not 500. */
function shareCauses(changes) {
  for (const alike of Map.groupBy(changes, (one) => one.verb).values()) {
    const causes = new Set(alike.map((one) => one.why));
    if (causes.size <= VERB_LINES_MAX) continue;
    const fields = alike.flatMap((one) => one.fields ?? []);
    const names = new Set(fields.map((one) => one.Name));
    const why = `${some(names)}: differs by node`;
    for (const change of alike) change.why = why;
  }
}

function describe(raw, { Operation: operation, Reason: reason, formerLeader }) {
  const { Kind: kind, ID: id, Namespace: namespace, Action: action } = raw;
  const fields = raw.Fields ?? [];
  const facts = fields.map((one) => `${one.Name}:${one.Before}>${one.After}`);
  facts.push(action, operation);
  const [, verb, sign = "job", explains] =
    RULES[kind]?.find(([fact]) => facts.some((one) => fact.test(one))) ?? [];
  const field = (name) => fields.findLast((one) => name.test(one.Name));
  const name = { job: id, restore: "A snapshot" }[kind] ?? (raw.Name || id);
  const change = {
    ...{ kind, id, namespace, name, sign, reason, fields: raw.Fields, unshown: 0 },
    verb: verb ?? PLAIN_VERBS[action],
    isMinor: !verb && ["job", "deployment", "allocation"].includes(kind),
    why: reason || (explains && field(explains)?.After) || "",
    /** What several records of one line have in common: a task group, a parent job. */
    group: /^(.*)(\[\d+]$|\/(periodic|dispatch)-)/.exec(name)?.[1] ?? "",
  };
  if (operation?.startsWith("node.miss_")) change.why ||= "no heartbeat in time";
  if (operation === "node.end_holds") change.why = "the hold's time was over";
  if (verb === "changed") {
    const words = conditionWords(fields) || nodeWords(raw.Fields, operation);
    Object.assign(change, words, reason && { why: reason });
  } else if (verb === "held" || verb === "released") change.verb += holdWords(fields, verb);
  else if (verb === "scaled" && field(/\.Count$/)) {
    change.verb += ` from ${field(/\.Count$/).Before} to ${field(/\.Count$/).After}`;
  } else if (verb === "updated") change.verb += ` to version ${field(/^Version$/).After}`;
  else if (formerLeader === id) change.verb += " again";
  else if (formerLeader) change.verb += ` in place of ${formerLeader}`;
  return change;
}

/** "reported disk unhealthy"; nothing if no condition has another status. */
function conditionWords(fields) {
  const turns = fields.flatMap(({ Name: path, Before: before, After: after }) => {
    if (!path.startsWith("Conditions.")) return [];
    const name = path.slice("Conditions.".length);
    if ((after ?? before)?.Status) return [{ Status: "cleared", ...after, Name: name }];
    if (!path.endsWith(".Status")) return [];
    const message = fields.find((one) => one.Name === path.replace(/Status$/, "Message"));
    return [
      { Name: name.replace(/\.Status$/, ""), Status: after, Message: message?.After },
    ];
  });
  return (
    turns.length > 0 && {
      verb: `reported ${join(turns.map((one) => `${one.Name} ${one.Status}`))}`,
      sign: turns.some((one) => one.Status === "unhealthy") ? "unhealthy" : "ready",
      why: join(
        turns.map((one) => one.Message),
        "; ",
      ),
    }
  );
}

/** "changed metadata", "Meta.rack: r1 → r2": for a node's change that has no verb. */
function nodeWords(fields, operation) {
  if (!fields) return { why: "how is lost in a gap of the history" };
  if (!fields.length) {
    const verb = operation === "node.register" ? "registered again" : "changed bookkeeping";
    return { verb, isMinor: true };
  }
  if (fields[0].Name === "Events")
    return { verb: "reported an event", why: fields[0].After };
  const driver = fields.find((one) => /^Drivers\..*\.Healthy$/.test(one.Name));
  if (driver) {
    const health = driver.After ? "healthy" : "unhealthy";
    return {
      verb: `reported driver ${driver.Name.split(".")[1]} ${health}`,
      sign: driver.After ? "ready" : "unhealthy",
      why: fields.find((one) => one.Name === `${driver.Name.slice(0, -1)}Description`)
        ?.After,
    };
  }
  const parts = fields.map((one) => NODE_PARTS[one.Name.split(/[.[]/)[0]] ?? "details");
  const text = (value) => (value === null || value === "" ? "none" : String(value));
  const fits = (value) =>
    !(value instanceof Object) && text(value).length <= VALUE_CHARACTERS_MAX;
  // Values that differ on each node would give each node a line.
  const told = fields
    .slice(0, FIELDS_TOLD_MAX)
    .map(({ Name: name, Before: before, After: after }) =>
      fits(before) && fits(after) && !name.includes(".unique.")
        ? `${name}: ${text(before)} → ${text(after)}`
        : name,
    );
  const left = fields.length - told.length;
  return {
    verb: `changed ${join([...new Set(parts)])}`,
    why: join([...told, left && `${left} more`], "; "),
  };
}

function holdWords(fields, verb) {
  const has = (fact) => fields.some((one) => `${one.Name}>${one.After}` === fact);
  const holds = fields.filter((one) => one.Name.startsWith("Holds["));
  const placed = holds.filter((one) => !/^Holds\[(eligibility|agent)]/.test(one.Name));
  const owners = new Set(placed.map((one) => one.Name.split(/[[\]]/)[1]));
  const [first] = placed;
  const end = first?.Name.endsWith("].Until") ? first.After : first?.After?.Until;
  return join(
    [
      owners.size && ` ${verb === "held" ? "by" : "from the hold of"} ${join([...owners])}`,
      verb === "held" && end && ` until ${when(Date.parse(end))}`,
      has("Drain>true") && ", with a drain",
      has("SchedulingEligibility>eligible") && ", and open again",
    ],
    "",
  );
}

/**
 * Put changes, the newest first, into lines. A line is its newest change with all its
 * `changes`: the same verb, by the same actor, for the same reason, close in time. A record's
 * own changes keep their order.
 */
export function toLines(changes) {
  const lines = [];
  const lineOfKey = new Map();
  const lineOfRecord = new Map();
  for (const change of changes) {
    const { kind, id, namespace, reason, index } = change;
    if (kind === "restore") lineOfKey.clear();
    // Only nodes, a group's allocations and a job's children belong together by themselves.
    const bond = reason || kind === "node" || change.group || index;
    const key = JSON.stringify([
      kind,
      change.verb,
      change.who,
      change.why,
      change.group,
      namespace,
      bond,
    ]);
    const record = [kind, id, namespace].join();
    let line = lineOfKey.get(key);
    const pauseMs = reason ? REASONED_PAUSE_MS : LINE_PAUSE_MS;
    if (
      !line ||
      line.firstAt - change.at > pauseMs ||
      line.position <= lineOfRecord.get(record)?.position
    ) {
      line = { ...change, position: lines.length, changes: [], unshown: 0 };
      lines.push(line);
      lineOfKey.set(key, line);
    }
    line.changes.push(change);
    line.unshown += change.unshown;
    line.firstAt = change.at;
    line.key = index + record;
    lineOfRecord.set(record, line);
  }
  return lines;
}
