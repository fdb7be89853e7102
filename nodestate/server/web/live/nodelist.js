// Reads the list of nodes, of now or of the past.

const MAY_LACK_DRIVERS = {
  filter:
    "External == false and " +
    "not (any Drivers as _, one { one.Detected == true and one.Healthy == true })",
  fields: "Drivers,Attributes",
};

/**
 * `readWith(query)` reads the list. Drivers and attributes are most of a node's record, so
 * they are read only where no driver may be usable.
 */
export async function readNodes(fields, readWith) {
  const nodes = await readWith({ fields });
  const doubtful = await readWith(MAY_LACK_DRIVERS);
  const details = new Map(doubtful.map((raw) => [raw.ID, raw]));
  return nodes.map((raw) => ({ ...raw, ...details.get(raw.ID) }));
}
