// Reads Kubernetes objects. They have only the fields that `castrum_software::kubernetes::browse` lists.

import { h } from "./dom.js";
import { ago } from "./format.js";
import { errorNotice, link, loaded, muted } from "./widgets.js";

/**
 * Renders `content` with a list for each kind, from `namespace` or else from all that the user may see.
 * It needs the first of `kinds`. A failure of the others is shown above it, and one of `optional` is not shown.
 */
export function withObjects(polls, { kinds, optional = [], namespace }, content) {
  return loaded(polls.latest("objects", { kinds: [...kinds, ...optional].join(), namespace }), (results) => {
    if (results[kinds[0]].error) return errorNotice(results[kinds[0]].error, "warn");

    const errors = kinds.map((kind) => results[kind].error).filter(Boolean);
    const lists = Object.entries(results).map(([kind, result]) => [kind, result.data ?? []]);
    return [errors.map((error) => errorNotice(error, "warn")), content(Object.fromEntries(lists))];
  });
}

export const uid = (object) => object.metadata.uid;

export const fullName = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;

export const created = (object) => Date.parse(object.metadata.creationTimestamp);

export const newestFirst = (objects) => objects.toSorted((a, b) => created(b) - created(a));

export const controllerOf = (object) => object.metadata.ownerReferences?.find((owner) => owner.controller);

export const condition = (object, type) => object.status?.conditions?.find((each) => each.type === type);

/** Returns a function that finds the items with a key. */
export function indexBy(items, key) {
  const groups = Map.groupBy(items, key);
  return (wanted) => groups.get(wanted) ?? [];
}

export const lastSeen = (event) =>
  Date.parse(event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp);

export const latestFirst = (events) => events.toSorted((a, b) => lastSeen(b) - lastSeen(a));

export const isWarning = (event) => event.type === "Warning";

/** Returns a function that finds the events of an object, latest first. A tenant can write events with any UID. */
export function eventIndex(events) {
  const find = indexBy(latestFirst(events), (event) => `${event.metadata.namespace}/${event.involvedObject.uid}`);
  return (object) => find(`${object.metadata.namespace}/${uid(object)}`);
}

export const WORKLOAD_KINDS = ["Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"];

/** A link to the object's page, if its kind has one. */
export function objectLink({ kind, namespace, name }, text = name) {
  if (kind === "Pod") return h("a", { href: link(["pods", namespace, name]) }, text);
  return WORKLOAD_KINDS.includes(kind) ? h("a", { href: link(["workloads", namespace, kind, name]) }, text) : text;
}

export const NAMESPACE_COLUMN = ["Namespace", ({ metadata }) => muted(metadata.namespace)];
export const NAME_COLUMN = ["Name", ({ kind, metadata }) => objectLink({ kind, ...metadata })];
export const CREATED_COLUMN = ["Created", (object) => muted(ago(created(object))), "number"];
