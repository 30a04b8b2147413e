import { h } from "../dom.js";
import { counted } from "../format.js";
import { badge, link, loaded, muted, prose, readiness } from "../widgets.js";

export default function components() {
  return {
    render: ({ status }) =>
      loaded(status, (cluster) => [
        h("p.muted", "In boot order. A component starts on a node once those that it requires are healthy."),
        h("ol.waves", [...Map.groupBy(cluster.components, ({ wave }) => wave).values()].map((members) => wave(members, cluster.stack))),
      ]),
  };
}

const wave = (members, stack) =>
  h(
    "li",
    h("header", h("h2", `Wave ${members[0].wave}`), muted(counted(members.length, "component"))),
    h("ul.card", members.map((member) => component(member, stack.components[member.name]))),
  );

function component({ name, version, nodes }, { description, requires, roles }) {
  const others = Object.entries(nodes.others).map(([phase, count]) => badge(phase === "failing" ? "bad" : "change", `${count} ${phase}`));
  return h(
    "li.member",
    { key: name },
    h("div", h("a", { href: link(["logs"], { component: name }), title: "Show its logs" }, name), h("small.mono", version)),
    h("div", prose(description), h("small", `On ${roles.join(", ")}`, requires.length > 0 && ` · after ${requires.join(", ")}`)),
    h("div", nodes.total > 0 ? readiness(nodes.healthy, nodes.total) : muted("no nodes"), others,
      nodes.missing > 0 && badge("dim", `${nodes.missing} not installed`), nodes.unknown > 0 && badge("dim", `${nodes.unknown} unknown`)),
  );
}
