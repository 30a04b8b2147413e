import { request } from "../api.js";
import { h } from "../dom.js";
import { counted, words } from "../format.js";
import { badge, link, loaded, matches, prose, searchField } from "../widgets.js";

export default function catalog({ redraw }) {
  let query = "";
  let packages;
  request("packages").then((result) => {
    packages = result;
    redraw();
  });

  function search(text) {
    query = text;
    redraw();
  }

  function list(all, releases) {
    const shown = all.filter(({ chart, category, description }) => matches(query, `${chart} ${category ?? ""} ${description}`));
    return [
      h("div.toolbar", searchField("Search packages", search), h("span.count", { role: "status" }, counted(shown.length, "package"))),
      h("ul.packages", shown.map((info) => packageCard(info, releases))),
    ];
  }

  return { topics: ["software"], render: ({ software }) => loaded(packages, (all) => list(all, software?.data ?? [])) };
}

function packageCard({ chart, version, app_version, description, category }, releases) {
  const [repository, name] = chart.split("/");
  const used = releases.filter(({ source }) => source === chart).length;
  return h(
    "li",
    { key: chart },
    h(
      "a.card.package",
      { href: link(["catalog", chart]) },
      h("small", words(category ?? "chart")),
      h("h2", name, h("span.muted", app_version)),
      h("p", prose(description)),
      h("footer", h("small", `${repository} · chart ${version}`), used > 0 && badge("good", counted(used, "release"))),
    ),
  );
}
