import { request } from "../api.js";
import { h } from "../dom.js";
import { ago, duration } from "../format.js";
import { badge, card, facts, link, loaded, muted, prose, table, tags, usageMeter } from "../widgets.js";
import { nodeState } from "./nodes.js";

const PHASE_TONES = { healthy: "good", failing: "bad" };
const VERDICT_TONES = { ok: "good", warning: "warn" };

export default function node({ id, redraw }) {
  let observation;
  let result;

  async function load() {
    result = await request(`nodes/${encodeURIComponent(id)}`);
    redraw();
  }

  function render({ status, diagnoses, usage }) {
    if (status?.data !== observation) {
      observation = status.data;
      load();
    }
    return loaded(result, (node) => [
      node.problem && h("p.notice.warn", prose(node.problem)),
      !node.healthy && diagnosisCard(diagnoses, id),
      card("Machine", summary(node, observation.now, usage?.data), h("a", { href: link(["logs"], { node: id }) }, "Logs")),
      card("Components", components(node, observation.components), "In boot order"),
    ]);
  }

  return { topics: ["diagnoses", "usage"], render };
}

function diagnosisCard(result, name) {
  const found = (result?.data ?? []).filter(({ node }) => node === name);
  const columns = [
    ["Cause", ({ message }) => prose(message), "wrap"],
    ["Next step", ({ hint }) => prose(hint), "wrap"],
  ];
  return found.length > 0 && card("Diagnosis", table(found, ({ cause }) => cause, columns));
}

function summary(node, now, usage) {
  const labels = Object.entries(node.labels).map(([name, value]) => `${name}=${value}`);
  const expiry = node.certificates.agent?.until;
  return facts([
    ["State", nodeState(node)],
    ["Role", node.role],
    ["Group", node.group],
    ["Site", node.site],
    ["Address", node.address],
    ["Workloads", node.availability.state],
    ["CPU", usage && usageMeter(usage.cpu.nodes[node.name])],
    ["Memory", usage && usageMeter(usage.memory.nodes[node.name])],
    ["Last heartbeat", node.agent.heartbeat_at && ago(node.agent.heartbeat_at, now)],
    ["Node agent", node.status?.agent_version],
    ["Manifest generation", node.generation],
    ["Certificate", expiry && (expiry > now ? `expires in ${duration(expiry - now)}` : "expired")],
    ["Labels", labels.length > 0 ? tags(labels) : null],
  ]);
}

function components(node, bootOrder) {
  const position = (name) => bootOrder.findIndex((component) => component.name === name);
  const reported = Object.entries(node.status?.components ?? {}).map(([name, status]) => ({ name, ...status }));
  const check = ([name, { verdict, output }]) =>
    h("span.verdict", badge(VERDICT_TONES[verdict] ?? "bad", verdict === "ok" ? name : `${name} is ${verdict}`), verdict !== "ok" && muted(output));
  const columns = [
    ["Component", ({ name }) => h("a", { href: link(["logs"], { node: node.name, component: name }), title: "Show its logs" }, name)],
    ["Phase", ({ phase }) => badge(PHASE_TONES[phase] ?? "change", phase)],
    ["For", ({ since }) => muted(duration(node.status.at - since + node.agent.age_ms)), "number"],
    ["Restarts", ({ restarts }) => restarts, "number"],
    ["Checks", ({ checks, note, log }) => [Object.entries(checks).map(check), muted(note), log?.length > 0 && h("pre", log.join("\n"))], "wrap"],
  ];
  reported.sort((a, b) => position(a.name) - position(b.name));
  return table(reported, ({ name }) => name, columns, "The node has not reported any component.");
}
