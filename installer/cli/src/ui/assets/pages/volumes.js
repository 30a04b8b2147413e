// Claims. The observability API adds their `report`, with the node, the use and the backups.

import { h } from "../dom.js";
import { ago, bytes, quantity, words } from "../format.js";
import { CREATED_COLUMN, NAMESPACE_COLUMN, NAME_COLUMN, eventIndex, fullName, isWarning, uid, withObjects } from "../objects.js";
import { badge, card, loaded, muted, nodeLink, prose, table, usageMeter } from "../widgets.js";

const PHASE_COLUMN = ["Status", ({ status }) => badge(status.phase === "Bound" ? "good" : "warn", status.phase)];

export default function volumes({ account, polls }) {
  const kinds = ["persistentvolumeclaims", "volumes", "events"];
  if (account()) return { render: () => withObjects(polls, { kinds }, (objects) => claimsCard(objects)) };

  const content = (objects, stored) => [claimsCard(objects, stored), card("Volumes without a claim", unboundList(objects.persistentvolumes))];
  return {
    topics: ["usage", "backups"],
    render: ({ usage, backups }) => [
      withObjects(polls, { kinds: [...kinds, "persistentvolumes"] }, (objects) => content(objects, backups?.data?.items)),
      card("Disk use", loaded(usage, diskList), "The fullest file system of each node"),
    ],
  };
}

/** The times of a claim's backups in the administrator's store. The cluster reports only those in a bucket. */
function storedTimes(claim, stored) {
  const own = stored.filter(({ content }) => content?.uid === uid(claim));
  const restored = own.filter(({ verification }) => verification.result === "restored");
  const latest = (times) => Math.max(0, ...times);
  return { lastBackup: latest(own.map(({ taken_at }) => taken_at)), lastTestRestore: latest(restored.map(({ verification }) => verification.at)) };
}

function claimsCard({ persistentvolumeclaims, volumes: reports, events }, stored) {
  const eventsOf = eventIndex(events);
  const reportsByName = new Map(reports.map((report) => [fullName(report), report]));
  const claims = persistentvolumeclaims.map((claim) => ({ ...claim, report: { ...storedTimes(claim, stored ?? []), ...reportsByName.get(fullName(claim)) } }));

  const size = ({ spec, status }) => quantity(status.capacity?.storage ?? spec.resources.requests.storage);
  const use = (claim) => {
    const used = claim.report.usedBytes;
    return used == null ? [muted("–"), h("small", `of ${bytes(size(claim))}`)] : [usageMeter({ used, total: size(claim) }), h("small", `${bytes(used)} of ${bytes(size(claim))}`)];
  };
  const problems = (claim) => {
    const waitsFor = claim.status.phase !== "Bound" && (eventsOf(claim).find(isWarning) ?? eventsOf(claim)[0])?.message;
    return [waitsFor, ...(claim.report.backupProblems ?? []).map(words)].filter(Boolean).map((message) => h("div", message));
  };
  const columns = [
    NAMESPACE_COLUMN,
    NAME_COLUMN,
    PHASE_COLUMN,
    ["Node", ({ report }) => report.node ?? muted("–")],
    ["Used", use],
    ["Last backup", ({ report }) => since(report.lastBackup)],
    ["Last test restore", ({ report }) => since(report.lastTestRestore)],
    ["Class", ({ spec }) => spec.storageClassName],
    ["Problem", problems, "wrap"],
  ];

  const missing = reports.find((report) => report.missingUse)?.missingUse;
  return [
    missing && h("p.notice.dim", prose(`The use of volumes is unknown: ${missing}.`)),
    card("Claims", table(claims, uid, columns, "There is no PersistentVolumeClaim."), !stored && "Counts only the backups in the blueprint's bucket"),
  ];
}

const since = (time) => (time ? ago(time) : muted("–"));

function unboundList(volumes) {
  const columns = [
    NAME_COLUMN,
    PHASE_COLUMN,
    ["Capacity", ({ spec }) => spec.capacity?.storage],
    ["Former claim", ({ spec }) => spec.claimRef && fullName({ metadata: spec.claimRef })],
    ["Reclaim policy", ({ spec }) => spec.persistentVolumeReclaimPolicy],
    CREATED_COLUMN,
  ];
  return table(volumes.filter(({ status }) => status.phase !== "Bound"), uid, columns, "Every volume has a claim.");
}

function diskList({ disk }) {
  const disks = Object.entries(disk.nodes).map(([node, usage]) => ({ node, ...usage }));
  const columns = [
    ["Node", ({ node }) => nodeLink(node)],
    ["Used", usageMeter],
    ["Free", ({ used, total }) => bytes(total - used), "number"],
    ["Size", ({ total }) => bytes(total), "number"],
  ];
  disks.sort((a, b) => b.used / b.total - a.used / a.total);
  return table(disks, ({ node }) => node, columns, "Prometheus has not collected enough samples yet.");
}
