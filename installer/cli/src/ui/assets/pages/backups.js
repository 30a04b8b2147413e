import { h } from "../dom.js";
import { bytes, dateTime, duration } from "../format.js";
import { badge, card, errorNotice, loaded, prose, table } from "../widgets.js";

export default function backups() {
  return { topics: ["backups"], render: ({ backups }) => loaded(backups, content) };
}

const subject = ({ content: { claim, component } }) => (claim ? `${claim.namespace}/${claim.name}` : (component ?? "images"));

export const backupSize = ({ content }) => bytes(content.bytes ?? content.files.bytes);

function consistency({ content }) {
  const method = content.consistency?.method ?? (content.component ? "snapshot" : "");
  return method === "live" ? badge("warn", method) : method;
}

function testResult({ verification: { result, restore_millis, checked } }) {
  if (result === "restored") return badge("good", `restored in ${duration(restore_millis)}, ${checked ? "checked" : "no check"}`);
  if (result === "readable") return result;
  return result === "failed" ? badge("bad", result) : badge("warn", "not verified");
}

function content({ store, items }) {
  const columns = [
    ["Backup", ({ name }) => h("strong", name)],
    ["Subject", subject],
    ["Taken", (backup) => dateTime(backup.taken_at)],
    ["Consistency", consistency],
    ["Test restore", testResult],
    ["Problem", (backup) => backup.verification.cause ?? backup.content.consistency?.cause ?? "", "wrap"],
    ["Size", backupSize, "number"],
  ];
  const readable = items.filter(({ error }) => !error).sort((a, b) => b.taken_at - a.taken_at);
  return [
    items.filter(({ error }) => error).map(({ name, error }) => errorNotice({ message: `cannot read \`${name}\``, causes: [error], hints: [] })),
    card("Stored backups", table(readable, ({ name }) => name, columns, "There is no backup."), h("span.mono", store)),
    h("p.muted", prose("Take a backup with `castrum backup create`, and restore one with `castrum backup restore`.")),
  ];
}
