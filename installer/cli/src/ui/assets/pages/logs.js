import { h } from "../dom.js";
import { counted } from "../format.js";
import { card, empty, loaded } from "../widgets.js";

const SINCE = { "": "Any time", "5m": "5 minutes", "1h": "1 hour", "24h": "24 hours", "7d": "7 days" };
/** The sequences with which programs color their output. */
const COLORS = /\x1b\[[\d;]*m/g;

export default function logs({ query, account, polls, redraw }) {
  // A team has no logs of nodes or components.
  const namespaces = account()?.data?.namespaces;
  const initial = { namespace: namespaces?.length === 1 && namespaces[0], ...Object.fromEntries(query) };
  let filter = initial;
  let follows = true;

  function submit(event) {
    event.preventDefault();
    filter = Object.fromEntries([...new FormData(event.target)].filter(([, value]) => value !== ""));
    history.replaceState(null, "", `#/logs?${new URLSearchParams(filter)}`);
    redraw();
  }

  function follow(event) {
    follows = event.target.checked;
    redraw();
  }

  function form(cluster) {
    const input = (name, label, props) => h("label.field", h("span.name", label), h("input", { name, value: initial[name], ...props }));
    const suggestions = (id, names = []) => h("datalist", { id }, names.map((name) => h("option", { value: name })));
    const since = Object.entries(SINCE).map(([value, label]) => h("option", { value, selected: value === initial.since }, label));
    return h(
      "form.toolbar.filters",
      { onsubmit: submit, role: "search" },
      input("grep", "Message", { type: "search", placeholder: "Regular expression" }),
      !namespaces && [input("node", "Node", { list: "node-names" }), input("component", "Component", { list: "component-names" })],
      input("namespace", "Namespace", { list: "namespace-names" }),
      input("pod", "Pod"),
      h("label.field", h("span.name", "Since"), h("select", { name: "since" }, since)),
      h("button.primary", { type: "submit" }, "Search"),
      suggestions("node-names", cluster?.nodes.map(({ name }) => name)),
      suggestions("component-names", cluster?.components.map(({ name }) => name)),
      suggestions("namespace-names", namespaces ?? []),
    );
  }

  function render({ status }) {
    const result = polls.latest("logs", filter, { repeats: follows });
    const title = result?.data ? `${counted(result.data.items.length, "line")}, oldest first, in UTC` : "Lines";
    const options = [
      h("label.check", h("input.wrap-lines", { type: "checkbox", checked: true }), "Wrap lines"),
      h("label.check", h("input", { type: "checkbox", checked: true, onchange: follow }), "Follow"),
    ];
    return [form(status?.data), card(title, collectedLines(result), options)];
  }
  return { render };
}

const collectedLines = (result) => loaded(result, ({ items }) => logLines(items, "No collected log line matches."));

/** The masters keep the logs of pods that no longer exist. */
export const collectedLogCard = (polls, filter) => card("Collected log, oldest first, in UTC", collectedLines(polls.latest("logs", filter)));

export const plainText = (message) => message.replace(COLORS, "");

/** Opens at the last line. The lines of one container have no `source`. */
export function logLines(lines, whenEmpty) {
  if (lines.length === 0) return empty(whenEmpty);
  const line = ({ time, node, source, message }, index) =>
    h(
      "li",
      { key: `${time} ${node} ${source} ${time === lines[index - 1]?.time && index}` },
      h("time", { datetime: time, title: time }, time.slice(5, 19).replace("T", " ")),
      source && [h("span.muted", node), h("span.source", { title: source }, source.replace(/^pod\//, ""))],
      h("span.message", plainText(message)),
    );
  return h("div.tail", { tabindex: 0, role: "region", "aria-label": "Log lines" }, h("ul.lines.log", { class: lines[0].source ? "" : "one-source" }, lines.map(line)));
}
