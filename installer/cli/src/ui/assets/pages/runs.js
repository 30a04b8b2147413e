import { request } from "../api.js";
import { h } from "../dom.js";
import { counted, dateTime, duration } from "../format.js";
import { badge, card, empty, facts, link, loaded, muted, prose, table } from "../widgets.js";

const TICKS = [0, 0.25, 0.5, 0.75, 1];

/** Shows the run `id`, or else follows the latest one. */
export default function runs({ id, redraw }) {
  let chosen;
  if (id) {
    request(`runs/${encodeURIComponent(id)}`).then((result) => {
      chosen = result;
      redraw();
    });
  }
  const content = ({ runs, shown }) =>
    shown
      ? [summary(shown), timeline(shown), h("div.grid.wide-first", events(shown), history(runs, shown))]
      : h("div.card", empty("Nothing has run yet. This page follows `castrum apply` as soon as it starts."));
  return { topics: ["run"], render: ({ run }) => loaded(id && id !== run?.data?.shown?.run ? chosen : run, content) };
}

export function runState({ running, code }) {
  if (running) return badge("change", "running");
  if (code === null) return badge("warn", "killed");
  return code === 0 ? badge("good", "succeeded") : badge("bad", `exit code ${code}`);
}

function summary(run) {
  const details = facts([
    ["Result", runState(run)],
    ["Started", dateTime(run.started)],
    ["Duration", duration(run.total_ms)],
    ["Run", h("span.mono", run.run)],
  ]);
  const progress = run.running && h("ul.lines.progress", run.progress.map(([tone, text]) => h("li", { class: tone }, text)));
  return card(`castrum ${run.command}`, [details, progress]);
}

function timeline(run) {
  if (run.lanes.length === 0) return card("Timeline", empty("This run has no steps."));
  const share = (ms) => `${(ms / Math.max(run.total_ms, 1)) * 100}%`;
  const lane = ({ node, spans }) => {
    const isCritical = (span) =>
      run.critical.some((link) => link.node === node && link.label === span.label && link.duration_ms === span.end_ms - span.start_ms);
    const bar = (span) =>
      h("span.span", {
        class: `${span.kind} ${span.state} ${isCritical(span) ? "critical" : ""}`,
        title: `${span.label}: ${duration(span.end_ms - span.start_ms)}`,
        style: { left: share(span.start_ms), width: share(span.end_ms - span.start_ms) },
      });
    const length = (span) => (span.state === "done" ? "" : `${span.state} `) + duration(span.end_ms - span.start_ms);
    const row = (span) => h("li.row", h("span", { title: span.label }, span.label), h("span.track", bar(span)), muted(length(span)));
    return h(
      "details",
      { key: `${run.run} ${node}`, open: node === null },
      h("summary.row", h("strong", node ?? "cluster"), h("span.track", spans.map(bar)), muted(counted(spans.length, "step"))),
      h("ul", spans.map(row)),
    );
  };
  const ticks = h("div.row", { "aria-hidden": "true" }, h("span"), h("span.axis", TICKS.map((tick) => h("span", duration(tick * run.total_ms)))));
  const omitted = run.omitted_lanes > 0 && empty(`And ${counted(run.omitted_lanes, "more node")}; \`castrum run timeline -o json\` has all.`);
  const keys = { machine: "machine", boot: "boot", step: "step", component: "component", critical: "critical path" };
  const legend = Object.entries(keys).map(([kind, name]) => h("span.key", h("span.span", { class: kind }), name));
  return card("Timeline", [h("div.timeline", ticks, run.lanes.map(lane)), omitted], legend);
}

function events(run) {
  const line = (event) => h("li", { key: event.index, class: event.tone }, h("time", `+${duration(event.at_ms)}`), h("span", prose(event.text)));
  return card("Events", h("ul.lines.scrolling", { tabindex: 0, "aria-label": "Events" }, run.events.map(line)), "Newest first");
}

function history(runs, shown) {
  const columns = [
    ["Command", ({ run, command }) => h("a", { href: link(["runs", run]), "aria-current": run === shown.run && "true" }, command)],
    ["Result", runState],
    ["Started", (run) => muted(dateTime(run.started))],
  ];
  return card("History", table(runs, ({ run }) => run, columns));
}
