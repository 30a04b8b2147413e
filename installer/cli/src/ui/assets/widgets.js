// The building blocks that the pages share. A tone is `good`, `warn`, `bad`, `change` or `dim`.

import { h } from "./dom.js";
import { capitalized, counted, percent } from "./format.js";

/** Text in which `backticks` mark code, as in the messages of the CLI. */
export const prose = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));

export const badge = (tone, text) => h("span.badge", { class: tone }, text);

export const tags = (items) => h("span.tags", items.map((item) => h("span.tag", item)));

export const muted = (...content) => h("span.muted", content);

export const empty = (text) => h("p.empty", prose(text));

/** The address of a page, such as `link(["nodes", name])` or `link(["logs"], { node })`. */
export const link = (path, query) => `#/${path.map(encodeURIComponent).join("/")}${query ? `?${new URLSearchParams(query)}` : ""}`;

export const nodeLink = (name) => h("a", { href: link(["nodes", name]) }, name);

export const card = (title, content, aside) =>
  h("section.card", h("header", h("h2", title), aside && h("span.aside", aside)), content);

export const facts = (pairs) =>
  h("dl.facts", pairs.filter(([, value]) => value != null).map(([name, value]) => h("div", h("dt", name), h("dd", value))));

export const searchField = (label, oninput) =>
  h("input.search", { type: "search", "aria-label": label, placeholder: label, oninput: (event) => oninput(event.target.value) });

/** Whether `text` contains every word of `query`. */
export const matches = (query, text) => query.toLowerCase().split(/\s+/).every((word) => text.toLowerCase().includes(word));

export const bar = (fraction, tone) =>
  h("span.bar", { "aria-hidden": "true" }, h("span", { class: tone, style: { width: `${Math.min(fraction || 0, 1) * 100}%` } }));

export const readiness = (ready, total) => h("span.meter", bar(ready / total, ready >= total ? "good" : "warn"), `${ready}/${total}`);

export function usageMeter(usage) {
  if (!usage) return muted("–");
  const fraction = usage.used / usage.total;
  return h("span.meter", bar(fraction, fraction > 0.9 ? "warn" : "change"), percent(fraction));
}

/** A column is `[heading, cell, class]`, where `cell` renders an item. */
export function table(items, key, columns, whenEmpty) {
  if (items.length === 0) return empty(whenEmpty);
  const row = (item) => h("tr", { key: key(item) }, columns.map(([, cell, kind]) => h("td", { class: kind }, cell(item))));
  const headings = columns.map(([heading, , kind]) => h("th", { scope: "col", class: kind }, heading));
  return h("div.table", h("table", h("thead", h("tr", headings)), h("tbody", items.map(row))));
}

export function errorNotice({ message, causes, hints, findings }, tone = "bad") {
  return h(
    "div.notice",
    { class: tone, role: "alert" },
    h("strong", prose(capitalized(message))),
    findings && h("pre", findings),
    causes.map((cause) => h("p", prose(cause))),
    hints.map((hint) => h("p.muted", prose(`${capitalized(hint)}.`))),
  );
}

export const notes = (result) => result?.notes?.map((note) => h("p.notice.dim", prose(note)));

/** Renders the data of a result with `content`, or says why there is none. */
export function loaded(result, content) {
  if (!result) return h("p.empty.loading", { role: "status" }, "Loading…");
  return [result.error && errorNotice(result.error, "warn"), notes(result), result.data && content(result.data)];
}

const MAX_ROWS = 500;

/** A table with a search field, which keeps its filter between renderings. `text` gives the searchable text of an item. */
export function searchableTable(redraw, { noun, key, columns, text, isProblem }) {
  const filter = { query: "", onlyProblems: false };
  const update = (change) => {
    Object.assign(filter, change);
    redraw();
  };
  const isShown = (item) => (!filter.onlyProblems || isProblem(item)) && matches(filter.query, text(item).join(" "));

  return (items) => {
    const shown = items.filter(isShown).slice(0, MAX_ROWS);
    return [
      h(
        "div.toolbar",
        searchField(`Filter the ${noun}s`, (query) => update({ query })),
        h("label.check", h("input", { type: "checkbox", onchange: (event) => update({ onlyProblems: event.target.checked }) }), "Only problems"),
        h("span.count", { role: "status" }, `${shown.length} of ${counted(items.length, noun)}`),
      ),
      h("div.card", table(shown, key, columns, items.length > 0 ? `No ${noun} matches.` : `There is no ${noun}.`)),
    ];
  };
}
