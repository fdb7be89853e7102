// The files of an allocation, as its node's agent shows them.
import { byName, bytes, when } from "../format.js";
import { html } from "../html.js";
import { whyUnread } from "../live/logs.js";
import { address, route, setParams } from "../route.js";
import { Choice, Source, Unread, useRecord, useTicks } from "./parts.js";
import { nameColumn, Table } from "./table.js";

const SHOWN_BYTES_MAX = 100 << 10;
const STAT_REREAD_MS = 3000;

/** `parts` is the path within the allocation's directory. */
export function Files({ allocation, parts }) {
  const { id } = allocation;
  const linkTo = (own) => address(["allocations", id, "fs", ...own]);
  const path = `/${parts.join("/")}`;
  // No event tells of a file, such as a rendered template. It is read again when its time changes.
  const ticks = useTicks(STAT_REREAD_MS);
  const { record, error } = useRecord(`/v1/client/fs/stat/${id}`, { path }, ticks);
  const why = error && { ...error, message: whyUnread(allocation, error.message) };
  const step = (name, depth) => html`
    <a href=${linkTo(parts.slice(0, depth))}>${name}</a>
  `;
  let content = html`<${Unread} what="its files" error=${why} />`;
  if (record?.IsDir) {
    content = html`<${Directory} id=${id} path=${path} version=${record.ModTime} linkTo=${(name) => linkTo([...parts, name])} />`;
  } else if (record?.Size) {
    content = html`<${File} key=${route.params.part} id=${id} path=${path} size=${record.Size} version=${record.ModTime} />`;
  } else if (record) {
    // This covers the pipes among the logs too, of which a read would never end.
    content = html`<p class="dim">The file is empty.</p>`;
  }
  return html`
    ${parts.length > 0 && html`<div class="trail">${["All files", ...parts].map(step)}</div>`}
    ${content}
  `;
}

function Directory({ id, path, version, linkTo }) {
  const { record, error } = useRecord(`/v1/client/fs/ls/${id}`, { path }, version);
  if (!record) return html`<${Unread} what="its files" error=${error} />`;
  const columns = [
    nameColumn(
      (one) => linkTo(one.name),
      (one) => [one.name, one.IsDir && "/"],
    ),
    {
      title: "Size",
      look: "dim right",
      value: (one) => (one.IsDir ? -1 : one.Size),
      cell: (one) => !one.IsDir && bytes(one.Size),
    },
    {
      title: "Changed",
      look: "dim right",
      value: (one) => one.at,
      cell: (one) => one.at > 0 && when(one.at),
    },
  ];
  return html`
    <${Table}
      label="Files"
      columns=${columns}
      rows=${record.map((one) => ({ ...one, name: one.Name, at: Date.parse(one.ModTime) }))}
      keyOf=${(one) => one.name}
      order=${(a, b) => b.IsDir - a.IsDir || byName(a, b)}
      empty="The directory is empty."
    />
  `;
}

function File({ id, path, size, version }) {
  const part = route.params.part === "end" ? "end" : "start";
  const offset = part === "end" ? Math.max(0, size - SHOWN_BYTES_MAX) : 0;
  const { record: text, error } = useRecord(
    `/v1/client/fs/readat/${id}`,
    { path, offset, limit: Math.min(size, SHOWN_BYTES_MAX) },
    version,
    { isText: true },
  );
  if (text === undefined) return html`<${Unread} what="this file" error=${error} />`;
  if (text.includes("\0"))
    return html`<p class="dim">${bytes(size)} that are not text.</p>`;
  return html`
    ${
      size > SHOWN_BYTES_MAX &&
      html`
        <${Choice}
          label="${bytes(SHOWN_BYTES_MAX)} of ${bytes(size)}, from its"
          options=${["start", "end"]}
          value=${part}
          onChoose=${(part) => setParams({ part })}
        />
      `
    }
    <${Source} label=${path} text=${text} />
  `;
}
