import { causesCard, containers, exitCode, isReady, podCause } from "../causes.js";
import { h } from "../dom.js";
import { ago, bytes, millicores, quantity, sum } from "../format.js";
import { CREATED_COLUMN, NAMESPACE_COLUMN, NAME_COLUMN, controllerOf, created, eventIndex, fullName, objectLink, uid, withObjects } from "../objects.js";
import { badge, card, facts, loaded, muted, searchableTable, table } from "../widgets.js";
import { eventsCard } from "./events.js";
import { collectedLogCard, logLines } from "./logs.js";

const FORMATS = { cpu: millicores, memory: bytes };

/** Gives each pod its `events`, its `cause` and the `usage` of its containers. */
export function explainedPods({ pods, events, podmetrics = [] }) {
  const eventsOf = eventIndex(events);
  const usage = new Map(podmetrics.map((metrics) => [fullName(metrics), metrics.containers]));
  return pods.map((pod) => ({ ...pod, events: eventsOf(pod), cause: podCause(pod, eventsOf(pod)), usage: usage.get(fullName(pod)) }));
}

/** About what `kubectl get pods` shows. */
function statusText(pod) {
  if (pod.metadata.deletionTimestamp) return "Terminating";
  if (pod.status.phase === "Succeeded") return "Completed";
  const reasons = containers(pod).map(({ status: { state, ready } }) => !ready && (state.waiting ?? state.terminated)?.reason);
  return pod.status.reason ?? reasons.find((reason) => reason && reason !== "Completed") ?? pod.status.phase;
}

function tone(pod) {
  if (pod.status.phase === "Succeeded") return "dim";
  if (pod.cause) return isReady(pod) ? "warn" : "bad";
  return isReady(pod) ? "good" : "warn";
}

const isProblem = (pod) => ["bad", "warn"].includes(tone(pod));

const readyCount = ({ spec, status }) => `${status.containerStatuses?.filter(({ ready }) => ready).length ?? 0}/${spec.containers.length}`;

/** The sum over the metrics of some containers. A container that does not run has none. */
const used = (metrics, resource) => (metrics?.length > 0 ? FORMATS[resource](sum(metrics, ({ usage }) => quantity(usage[resource] ?? "0"))) : muted("–"));

export const POD_COLUMNS = [
  NAME_COLUMN,
  ["Status", (pod) => badge(tone(pod), statusText(pod))],
  ["Ready", readyCount],
  ["Restarts", (pod) => sum(containers(pod), ({ status }) => status.restartCount ?? 0), "number"],
  ["CPU", (pod) => used(pod.usage, "cpu"), "number"],
  ["Memory", (pod) => used(pod.usage, "memory"), "number"],
  ["Node", (pod) => pod.spec.nodeName ?? muted("–")],
];

export function pods({ polls, redraw }) {
  const list = searchableTable(redraw, {
    noun: "pod",
    key: uid,
    columns: [NAMESPACE_COLUMN, ...POD_COLUMNS, ["Cause", (pod) => pod.cause?.title, "wrap"], CREATED_COLUMN],
    text: (pod) => [fullName(pod), statusText(pod), pod.spec.nodeName, pod.status.podIP, pod.cause?.title],
    isProblem,
  });
  const content = (objects) => list(explainedPods(objects).sort((a, b) => isProblem(b) - isProblem(a)));
  return { render: () => withObjects(polls, { kinds: ["pods", "events"], optional: ["podmetrics"] }, content) };
}

export function pod({ id, polls, redraw }) {
  const [namespace, name] = id.split("/");
  const logCard = containerLogCard(polls, redraw);

  function content(objects) {
    const found = explainedPods(objects).find((pod) => pod.metadata.name === name);
    if (!found) {
      const events = objects.events.filter(({ involvedObject }) => involvedObject.kind === "Pod" && involvedObject.name === name);
      return [h("p.notice.dim", "This pod does not exist. It may have been deleted."), collectedLogCard(polls, { namespace, pod: name }), eventsCard(events)];
    }
    return [
      causesCard(polls, found.cause ? [found.cause] : []),
      card("Pod", summary(found, objects.replicasets)),
      card("Containers", containerTable(found)),
      logCard([found]),
      eventsCard(found.events),
    ];
  }
  return { render: () => withObjects(polls, { kinds: ["pods", "events"], optional: ["replicasets", "podmetrics"], namespace }, content) };
}

function summary(pod, replicaSets) {
  const replicaSet = replicaSets.find((each) => uid(each) === controllerOf(pod)?.uid);
  const owner = (replicaSet && controllerOf(replicaSet)) ?? controllerOf(pod);
  const claims = pod.spec.volumes?.flatMap((volume) => volume.persistentVolumeClaim?.claimName ?? []);
  return facts([
    ["Status", badge(tone(pod), statusText(pod))],
    [owner?.kind, owner && objectLink({ ...owner, namespace: pod.metadata.namespace })],
    ["Node", pod.spec.nodeName],
    ["Address", pod.status.podIP],
    ["Created", ago(created(pod))],
    ["Claims", claims?.join(", ") || null],
  ]);
}

function ending(exit) {
  const finished = Date.parse(exit.finishedAt);
  return [badge(exit.exitCode === 0 ? "dim" : "bad", `${exit.reason ?? "Ended"}, ${exitCode(exit)}`), finished > 0 && h("small", ago(finished))];
}

function containerState({ status: { state, ready } }) {
  if (state.terminated) return ending(state.terminated);
  if (!state.running) return badge("warn", state.waiting?.reason ?? "Waiting");
  return [badge(ready ? "good" : "warn", ready ? "Running" : "Running, not ready"), h("small", `started ${ago(Date.parse(state.running.startedAt))}`)];
}

function containerTable(pod) {
  const usage = (resource) => (container) => {
    const { requests, limits } = container.resources ?? {};
    const bounds = [requests?.[resource] && `request ${requests[resource]}`, limits?.[resource] && `limit ${limits[resource]}`];
    return [used(pod.usage?.filter(({ name }) => name === container.name), resource), h("small", bounds.filter(Boolean).join(", "))];
  };
  const columns = [
    ["Name", ({ name, isInit }) => [h("strong", name), isInit && muted(" (init)")]],
    ["State", containerState],
    ["Previous run", ({ status }) => (status.lastState?.terminated ? ending(status.lastState.terminated) : muted("–"))],
    ["Restarts", ({ status }) => status.restartCount ?? 0, "number"],
    ["CPU", usage("cpu"), "number"],
    ["Memory", usage("memory"), "number"],
    ["Image", ({ image }) => image, "mono wrap"],
  ];
  return table(containers(pod), ({ name }) => name, columns);
}

/** The runs of a pod's containers whose logs the kubelet has. */
function runs(pod) {
  return containers(pod).flatMap(({ name, isInit, status: { state, lastState } }) => {
    const run = (previous) => {
      const label = `${pod.metadata.name}: ${name}${previous ? " (previous run)" : ""}`;
      const isCause = pod.cause?.log?.container === name && Boolean(pod.cause.log.previous) === previous;
      return { label, isCause, isInit, query: { namespace: pod.metadata.namespace, pod: pod.metadata.name, container: name, previous } };
    };
    return [(state.running || state.terminated) && run(false), lastState?.terminated && run(true)].filter(Boolean);
  });
}

/** Returns a function that renders the log of one container of some pods. It opens on the run that has failed. */
export function containerLogCard(polls, redraw) {
  let chosen;
  const choose = (event) => {
    chosen = event.target.value;
    redraw();
  };

  return (pods) => {
    const all = pods.flatMap(runs);
    const shown = all.find(({ label }) => label === chosen) ?? all.find(({ isCause }) => isCause) ?? all.find(({ isInit }) => !isInit) ?? all[0];
    if (!shown) return false;

    const options = all.map(({ label }) => h("option", { key: label, selected: label === shown.label }, label));
    const choice = h("select", { "aria-label": "Container", onchange: choose }, options);
    const lines = loaded(polls.latest("container-log", shown.query), (lines) => logLines(lines, "The container has written nothing."));
    return card("Log, oldest first, in UTC", lines, choice);
  };
}
