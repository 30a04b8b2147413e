import { ago } from "../format.js";
import { NAMESPACE_COLUMN, isWarning, lastSeen, latestFirst, objectLink, uid, withObjects } from "../objects.js";
import { badge, card, muted, searchableTable, table } from "../widgets.js";

const MAX_ROWS = 30;

const subject = ({ involvedObject: { kind = "", name } }) => `${kind.toLowerCase()}/${name}`;

const REASON = ["Reason", (event) => badge(isWarning(event) ? "warn" : "dim", event.reason)];
const DETAILS = [
  ["Object", (event) => objectLink(event.involvedObject, subject(event))],
  ["Message", (event) => event.message, "wrap"],
  ["Count", (event) => event.series?.count ?? event.count ?? 1, "number"],
  ["Last seen", (event) => muted(ago(lastSeen(event))), "number"],
];

export default function events({ polls, redraw }) {
  const list = searchableTable(redraw, {
    noun: "event",
    key: uid,
    columns: [REASON, NAMESPACE_COLUMN, ...DETAILS],
    text: (event) => [event.reason, event.metadata.namespace, subject(event), event.message],
    isProblem: isWarning,
  });
  return { render: () => withObjects(polls, { kinds: ["events"] }, ({ events }) => list(latestFirst(events))) };
}

export function eventsCard(events) {
  const shown = latestFirst(events).slice(0, MAX_ROWS);
  return card("Events", table(shown, uid, [REASON, ...DETAILS], "There is no event. Kubernetes keeps them for an hour."), "Latest first");
}
