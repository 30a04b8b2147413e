// Explains why a pod or a workload does not work.
//
// A cause has a `title`, and perhaps the `detail` that Kubernetes reports, a `hint`, and the `log` that says more.

import { h } from "./dom.js";
import { ago } from "./format.js";
import { condition, isWarning, objectLink } from "./objects.js";
import { plainText } from "./pages/logs.js";
import { muted, prose } from "./widgets.js";

/** For this long after a crash, a container that runs again still counts as crashing. The kubelet uses the same time. */
const RECENT_MS = 10 * 60_000;
const MAX_CAUSES = 3;
const LOG_LINES = 10;

const PULL_FAILURES = ["ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"];
const START_FAILURES = ["CreateContainerConfigError", "CreateContainerError"];
const SIGNALS = { 130: "SIGINT", 132: "SIGILL", 134: "SIGABRT", 137: "SIGKILL", 139: "SIGSEGV", 143: "SIGTERM" };

export const exitCode = ({ exitCode }) => `exit code ${exitCode}${SIGNALS[exitCode] ? ` (${SIGNALS[exitCode]})` : ""}`;

/** The containers of a pod in the order in which they start, each with its `status`. */
export function containers({ spec, status }) {
  const statuses = [...(status.initContainerStatuses ?? []), ...(status.containerStatuses ?? [])];
  const all = [...(spec.initContainers ?? []).map((container) => ({ ...container, isInit: true })), ...spec.containers];
  return all.map((container) => ({ ...container, status: statuses.find(({ name }) => name === container.name) ?? { state: {} } }));
}

export const isReady = (pod) => condition(pod, "Ready")?.status === "True";

/** `events` are those of the pod, latest first. */
export function podCause(pod, events) {
  if (pod.status.phase === "Succeeded" || pod.metadata.deletionTimestamp) return undefined;

  const ofContainer = () => containers(pod).map((container) => containerCause(pod, container, events)).find(Boolean);
  const cause = placementCause(pod) ?? ofContainer() ?? eventCause(pod, events);
  return cause && { ...cause, pod };
}

function placementCause(pod) {
  const { phase, reason, message } = pod.status;
  if (phase === "Failed" && reason) return { title: `The node has stopped the pod: ${reason}`, detail: message };

  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.status !== "False") return undefined;
  return { title: "No node can run the pod", detail: scheduled.message, hint: "Check its requests, node selector and volumes, or add a node." };
}

function containerCause(pod, container, podEvents) {
  const { name, image, status } = container;
  const { waiting, running, terminated } = status.state;
  const events = podEvents.filter((event) => event.involvedObject.fieldPath?.endsWith(`{${name}}`));

  if (PULL_FAILURES.includes(waiting?.reason)) {
    const detail = events.find((event) => event.message?.startsWith("Failed to pull"))?.message ?? waiting.message;
    return { title: `The image ${image} cannot be pulled`, detail, hint: "Check its name and tag, and that it was pushed. A private registry needs a login in `stack.settings.containerd.registryCredentials`, or the pod's `imagePullSecrets`." };
  }
  if (START_FAILURES.includes(waiting?.reason)) return { title: `The container ${name} cannot start`, detail: waiting.message };

  const keepsRunning = (container.restartPolicy ?? (container.isInit ? "Never" : pod.spec.restartPolicy)) === "Always";
  const exit = terminated ?? status.lastState?.terminated;
  const hasRecovered = running && !(Date.now() - Date.parse(exit?.finishedAt) < RECENT_MS);
  if (exit && !hasRecovered && (exit.exitCode !== 0 || keepsRunning)) {
    // Until the kubelet tries a restart, the container that has ended is still the current one.
    const log = { container: name, previous: !terminated };
    return { log, ...exitCause(container, exit, events), at: Date.parse(exit.finishedAt), hasRestarted: status.ready };
  }

  const probe = events.find((event) => event.reason === "Unhealthy");
  if (!running || status.ready || !probe) return undefined;
  return { title: `The container ${name} fails its ${probeKind(probe) ?? "health"} probe`, detail: probe.message, log: { container: name } };
}

/** The kubelet names the probe only in the message, such as `Readiness probe failed: ...`. */
const probeKind = (event) => event.message?.match(/(liveness|readiness|startup) probe/i)?.[1].toLowerCase();

function exitCause({ name, resources }, exit, events) {
  if (exit.reason === "OOMKilled") {
    const limit = resources?.limits?.memory;
    const hint = limit ? `Its limit is ${limit}. Raise it, or make the program use less.` : "It has no limit, so its node ran out. Give it a memory request.";
    return { title: `The container ${name} ran out of memory`, hint };
  }
  if (exit.reason === "StartError") return { title: `The container ${name} cannot start`, detail: exit.message, log: undefined };
  if (exit.reason?.endsWith("Unknown")) return { title: `The container ${name} was lost, for example in a restart of its node`, detail: exit.message };

  const killing = events.find((event) => event.reason === "Killing" && probeKind(event));
  if (killing) {
    const failure = events.find((event) => event.reason === "Unhealthy" && probeKind(event) === probeKind(killing));
    return { title: `The container ${name} was stopped, because it fails its ${probeKind(killing)} probe`, detail: failure?.message };
  }

  if (exit.exitCode === 0) return { title: `The container ${name} has ended, but should keep running`, hint: "Run the program in the foreground, or use a Job." };
  return { title: `The container ${name} has crashed with ${exitCode(exit)}`, detail: exit.message };
}

/** Such as a volume that cannot be mounted, or a node that no longer reports. */
function eventCause(pod, events) {
  const warning = events.find((event) => isWarning(event) && event.reason !== "FailedScheduling");
  return warning && !isReady(pod) ? { title: `The pod is not ready: ${warning.reason}`, detail: warning.message } : undefined;
}

/** The causes that no pod shows. `events` are those of the workload and of its ReplicaSets or Jobs, latest first. */
export function workloadCauses(workload, { isComplete, events, autoscaler }) {
  const [refused, failed, progress] = ["ReplicaFailure", "Failed", "Progressing"].map((type) => condition(workload, type));
  const creation = events.find(({ reason }) => reason === "FailedCreate" || reason === "SuccessfulCreate");
  const refusal = refused?.message ?? (!isComplete && creation?.reason === "FailedCreate" && creation.message);
  const scaling = autoscaler && condition(autoscaler, "ScalingActive");

  return [
    refusal && { title: "Its pods cannot be created", detail: refusal },
    failed?.status === "True" && { title: "The job has failed", detail: failed.message },
    progress?.status === "False" && { title: "The rollout does not progress", detail: progress.message },
    scaling?.status === "False" && scaling.reason !== "ScalingDisabled" && { title: "The autoscaler does not work", detail: scaling.message },
  ].filter(Boolean);
}

/** Pods of one workload usually fail for one reason, so each title appears once. Causes quote tenants, and are not `prose`. */
export function causesCard(polls, causes) {
  const groups = [...Map.groupBy(causes, (cause) => cause.title).values()].slice(0, MAX_CAUSES);
  const item = ([{ title, detail, hint, log, at, pod, hasRestarted }, ...others]) =>
    h(
      "div.cause",
      { key: title },
      h("strong", title),
      detail && h("p", detail),
      log && lastLines(polls, pod, log),
      hint && h("p", prose(hint)),
      pod &&
        muted(
          objectLink({ kind: "Pod", ...pod.metadata }),
          others.length > 0 && ` and ${others.length} more`,
          at > 0 && `, ${ago(at)}`,
          hasRestarted && ". It runs again.",
        ),
    );
  return groups.length > 0 && h("section.card.bad", h("header", h("h2", "What is wrong")), groups.map(item));
}

function lastLines(polls, { metadata }, log) {
  const lines = polls.latest("container-log", { namespace: metadata.namespace, pod: metadata.name, ...log })?.data;
  return lines?.length > 0 && h("pre", { "aria-label": "The last log lines" }, lines.slice(-LOG_LINES).map(({ message }) => plainText(message)).join("\n"));
}
