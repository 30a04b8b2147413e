import { ago } from "../format.js";
import { badge, card, loaded, muted, nodeLink, table, tags } from "../widgets.js";

const SEVERITY_TONES = { critical: "bad", warning: "warn" };
const OWN_COLUMNS = ["alertname", "severity", "node", "cluster"];

export default function alerts() {
  return { topics: ["alerts"], render: ({ alerts }) => card("Firing", loaded(alerts, list), "From Alertmanager") };
}

export const alertName = ({ labels }) => badge(SEVERITY_TONES[labels.severity] ?? "change", labels.alertname);

/** The summary and the description, of which an alert may have either or both. */
export const alertText = ({ annotations }) => [annotations.summary, annotations.description].filter(Boolean).join(" ");

function list(alerts) {
  const otherLabels = ({ labels }) => Object.entries(labels).filter(([name]) => !OWN_COLUMNS.includes(name));
  const columns = [
    ["Alert", alertName],
    ["Severity", ({ labels, status }) => [labels.severity, status.state === "suppressed" && muted(" (suppressed)")]],
    ["Node", ({ labels }) => labels.node && nodeLink(labels.node)],
    ["Summary", alertText, "wrap"],
    ["Runbook", ({ annotations }) => annotations.runbook ?? annotations.runbook_url, "mono"],
    ["Labels", (alert) => tags(otherLabels(alert).map((pair) => pair.join("="))), "wrap"],
    ["Started", (alert) => muted(ago(Date.parse(alert.starts_at))), "number"],
  ];
  const isCritical = (alert) => alert.labels.severity === "critical";
  const sorted = alerts.toSorted((a, b) => isCritical(b) - isCritical(a) || Date.parse(b.starts_at) - Date.parse(a.starts_at));
  return table(sorted, (alert) => alert.fingerprint, columns, "No alert is firing.");
}
