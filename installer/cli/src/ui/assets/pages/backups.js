import { h } from "../dom.js";
import { bytes, dateTime } from "../format.js";
import { badge, card, errorNotice, loaded, prose, table, tags } from "../widgets.js";

export default function backups() {
  return { topics: ["backups"], render: ({ backups }) => loaded(backups, content) };
}

function content({ store, items }) {
  const contents = ({ content }) => Object.entries(content).filter(([name]) => name !== "hash");
  const columns = [
    ["Backup", ({ name }) => h("strong", name)],
    ["Taken", (backup) => dateTime(backup.taken_at)],
    ["Test restore", ({ verified }) => (verified ? badge("good", "verified") : badge("warn", "not verified"))],
    ["Version", ({ version }) => version, "mono"],
    ["Contents", (backup) => tags(contents(backup).map((pair) => pair.join(" "))), "wrap"],
    ["Size", ({ size }) => bytes(size), "number"],
  ];
  const readable = items.filter(({ error }) => !error).sort((a, b) => b.taken_at - a.taken_at);
  return [
    items.filter(({ error }) => error).map(({ name, error }) => errorNotice({ message: `cannot read \`${name}\``, causes: [error], hints: [] })),
    card("Stored backups", table(readable, ({ name }) => name, columns, "There is no backup."), h("span.mono", store)),
    h("p.muted", prose("Take a backup with `castrum backup create`, and restore one with `castrum backup restore`.")),
  ];
}
