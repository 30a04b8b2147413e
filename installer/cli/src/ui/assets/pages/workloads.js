import { causesCard, workloadCauses } from "../causes.js";
import { h } from "../dom.js";
import { ago } from "../format.js";
import {
  CREATED_COLUMN, NAMESPACE_COLUMN, NAME_COLUMN, WORKLOAD_KINDS,
  condition, controllerOf, created, eventIndex, fullName, indexBy, latestFirst, newestFirst, uid, withObjects,
} from "../objects.js";
import { badge, card, facts, link, readiness, searchableTable, table } from "../widgets.js";
import { eventsCard } from "./events.js";
import { collectedLogCard } from "./logs.js";
import { POD_COLUMNS, containerLogCard, explainedPods } from "./pods.js";

const plural = (kind) => `${kind.toLowerCase()}s`;
const KINDS = ["pods", "events", "replicasets", ...WORKLOAD_KINDS.map(plural)];
const AUTOSCALERS = "horizontalpodautoscalers";
const MAX_PODS = 100;

function counts({ kind, spec, status }) {
  if (kind === "DaemonSet") return { ready: status.numberReady ?? 0, desired: status.desiredNumberScheduled ?? 0 };
  if (kind === "Job") return { ready: status.succeeded ?? 0, desired: spec.completions ?? 1 };
  return { ready: status.readyReplicas ?? 0, desired: spec.replicas ?? 1 };
}

/** Returns a function that finds the objects that an owner controls. A tenant can name any owner, of any kind. */
function ownerIndex(objects) {
  const find = indexBy(objects, (object) => `${object.metadata.namespace}/${controllerOf(object)?.uid}`);
  return (owner) => find(`${owner.metadata.namespace}/${uid(owner)}`);
}

/** A CronJob is as healthy as its latest Job, but a failure counts until a later Job has succeeded. */
function decisiveJob(newestFirstJobs) {
  const is = (job, type) => condition(job, type)?.status === "True";
  const finished = newestFirstJobs.find((job) => is(job, "Complete") || is(job, "Failed"));
  return finished && is(finished, "Failed") ? finished : newestFirstJobs[0];
}

/** Gives each workload its `pods` (failing ones first), `events`, `autoscaler` and `causes`. */
function explainedWorkloads(objects) {
  const eventsOf = eventIndex(objects.events);
  const replicaSetsOf = ownerIndex(objects.replicasets);
  const jobsOf = ownerIndex(objects.jobs);
  const podsOf = ownerIndex(explainedPods(objects));
  const autoscalersOf = indexBy(objects[AUTOSCALERS], ({ metadata, spec: { scaleTargetRef: target } }) => `${target.kind} ${metadata.namespace}/${target.name}`);

  function explain(workload) {
    const children = newestFirst(workload.kind === "CronJob" ? jobsOf(workload) : replicaSetsOf(workload));
    const family = [workload, ...children];
    const pods = newestFirst(family.flatMap(podsOf)).sort((a, b) => !a.cause - !b.cause);
    const [autoscaler] = autoscalersOf(`${workload.kind} ${fullName(workload)}`);
    const events = latestFirst([...family, autoscaler].filter(Boolean).flatMap(eventsOf));

    // Failed pods stay after their workload has recovered.
    const current = workload.kind === "CronJob" ? decisiveJob(children) : workload;
    const isComplete = !current || counts(current).ready >= counts(current).desired;
    const isCurrent = (pod) => workload.kind !== "CronJob" || controllerOf(pod).uid === current?.metadata.uid;
    const failing = pods.filter((pod) => pod.cause && isCurrent(pod) && !(isComplete && pod.status.phase === "Failed"));
    const causes = [...failing.map((pod) => pod.cause), ...workloadCauses(current ?? workload, { isComplete, events, autoscaler })];
    return { ...workload, pods, events, autoscaler, isComplete, causes };
  }
  return WORKLOAD_KINDS.flatMap((kind) => objects[plural(kind)]).map(explain);
}

function state(workload) {
  const { kind, spec, causes, isComplete } = workload;
  if (causes.length > 0) return isComplete ? badge("warn", "Degraded") : badge("bad", "Failing");
  if (spec.suspend) return badge("dim", "Suspended");
  if (kind === "CronJob") return badge("change", "Scheduled");
  if (kind === "Job") return condition(workload, "Complete") ? badge("dim", "Complete") : badge("change", "Running");
  if (counts(workload).desired === 0) return badge("dim", "Stopped");
  return isComplete ? badge("good", "Ready") : badge("warn", "Not ready");
}

const readyPods = (workload) => (workload.kind === "CronJob" ? null : readiness(counts(workload).ready, counts(workload).desired));

const isProblem = ({ kind, causes, isComplete }) => causes.length > 0 || (!isComplete && !kind.endsWith("Job"));

export function workloads({ polls, redraw }) {
  const list = searchableTable(redraw, {
    noun: "workload",
    key: uid,
    columns: [
      NAMESPACE_COLUMN,
      NAME_COLUMN,
      ["Kind", ({ kind }) => kind],
      ["State", state],
      ["Ready", readyPods],
      ["Cause", ({ causes }) => causes[0]?.title, "wrap"],
      CREATED_COLUMN,
    ],
    text: (workload) => [fullName(workload), workload.kind, workload.causes[0]?.title],
    isProblem,
  });

  function content(objects) {
    const listed = explainedWorkloads(objects).filter((workload) => controllerOf(workload)?.kind !== "CronJob");
    return list(listed.sort((a, b) => isProblem(b) - isProblem(a) || fullName(a).localeCompare(fullName(b))));
  }
  return { render: () => withObjects(polls, { kinds: KINDS, optional: [AUTOSCALERS] }, content) };
}

export function workload({ id, polls, redraw }) {
  const [namespace, kind, name] = id.split("/");
  const logCard = containerLogCard(polls, redraw);
  const logs = { namespace, pod: `${name}-` };

  function content(objects) {
    const found = explainedWorkloads(objects).find((each) => each.kind === kind && each.metadata.name === name);
    if (!found) return [h("p.notice.dim", `This ${kind} does not exist. It may have been deleted.`), collectedLogCard(polls, logs)];

    const pods = found.pods.slice(0, MAX_PODS);
    const hasStarted = (pod) => pod.status.phase !== "Pending" || pod.cause?.log;
    return [
      causesCard(polls, found.causes),
      card(kind, summary(found), h("a", { href: link(["logs"], logs) }, "Search the logs of all its pods")),
      card("Pods", table(pods, uid, [...POD_COLUMNS, CREATED_COLUMN], "It has no pod."), pods.length < found.pods.length && `${MAX_PODS} of ${found.pods.length}`),
      pods.some(hasStarted) ? logCard(pods) : collectedLogCard(polls, logs),
      eventsCard([...found.events, ...pods.flatMap((pod) => pod.events)]),
    ];
  }
  return { render: () => withObjects(polls, { kinds: KINDS, optional: [AUTOSCALERS, "podmetrics"], namespace }, content) };
}

function summary(workload) {
  const { spec, status, autoscaler } = workload;
  const template = (spec.jobTemplate?.spec ?? spec).template;
  const since = (time) => time && ago(Date.parse(time));
  return facts([
    ["State", state(workload)],
    ["Ready", readyPods(workload)],
    ["Autoscaler", autoscaler && `${autoscaler.spec.minReplicas ?? 1} to ${autoscaler.spec.maxReplicas} pods`],
    ["Schedule", spec.schedule],
    ["Last run", since(status.lastScheduleTime)],
    ["Last success", since(status.lastSuccessfulTime ?? status.completionTime)],
    ["Created", ago(created(workload))],
    ["Images", template.spec.containers.map(({ image }) => h("div.mono", image))],
  ]);
}
