// One package: a form for its values, and the resulting change. Nothing is applied.

import { request } from "../api.js";
import { h } from "../dom.js";
import { field, schemaForm } from "../schema-form.js";
import { card, empty, errorNotice, loaded, prose } from "../widgets.js";

export default function install({ id: chart, redraw }) {
  let details;
  let values;
  let preview;
  let state = "editing";

  request(`package?${new URLSearchParams({ chart })}`).then((result) => {
    details = result;
    values = result.data && schemaForm(result.data);
    redraw();
  });

  async function submit(event) {
    event.preventDefault();
    if (state === "planning") return;
    const data = new FormData(event.target);
    const body = { chart, name: data.get("name"), namespace: data.get("namespace") || null, needs: data.getAll("needs"), values: values.read(data) };
    state = "planning";
    redraw();
    preview = await request("preview", body);
    state = "planned";
    redraw();
    document.getElementById("preview")?.focus();
  }

  function edited() {
    if (state === "planned") state = "outdated";
    redraw();
  }

  function form({ info }, releases) {
    const declared = releases.filter(({ source }) => source);
    const need = ({ name }) => h("label.check", { key: name }, h("input", { type: "checkbox", name: "needs", value: name }), name);
    return h(
      "form.card",
      { onsubmit: submit, oninput: edited },
      h("header", h("h2", "Release"), h("span.aside", `chart ${info.version}`, info.app_version && ` · version ${info.app_version}`)),
      h(
        "div.fields",
        h("p.full", prose(info.description)),
        field("name", "The key under `software`.", h("input", { name: "name", value: chart.split("/").at(-1), required: true })),
        field("namespace", "Created if it does not exist.", h("input", { name: "namespace", placeholder: "default" })),
        declared.length > 0 && h("fieldset.full", h("legend", "needs"), h("div.choices", declared.map(need))),
      ),
      h("header", h("h2", "Values"), h("span.aside", "Empty fields keep their defaults")),
      h("div.fields", values.fields),
      h("footer", h("button.primary", { type: "submit" }, "Preview the change"), h("span.muted", "Nothing is applied.")),
    );
  }

  function result() {
    if (state === "editing") return card("Preview", empty("Fill in the form to see the change to the blueprint, its plan, and the command that applies it."));
    if (state === "planning") return card("Preview", loaded(null));
    return [state === "outdated" && h("p.notice.warn", "The form has changed since this preview."), preview.error ? errorNotice(preview.error) : loaded(preview, change)];
  }

  const content = (data, releases) =>
    h("div.grid.top", form(data, releases), h("div.stack.sticky", { id: "preview", tabindex: -1, "aria-label": "Preview", role: "region" }, result()));
  return { topics: ["software"], render: ({ software }) => loaded(details, (data) => content(data, software?.data ?? [])) };
}

function change({ diff, plan, refusal, command }) {
  const copy = h("button", { onclick: () => navigator.clipboard.writeText(command) }, "Copy");
  return [
    card("Blueprint change", marked(diff)),
    card("Plan", marked(plan)),
    refusal ? errorNotice(refusal) : card("To apply it, run", h("pre.code", h("span", command)), copy),
  ];
}

const SIGN_TONES = { "+": "good", "-": "bad", "~": "warn", "@": "dim" };

/** Colors the lines of a diff or a plan by their sign. A list item in an unchanged line of YAML has none. */
function marked(text) {
  const tone = (line) => SIGN_TONES[line.match(/^(?:[-+@]|\s+[+~](?= ))/)?.[0].trim()];
  return h("pre.code", text.trimEnd().split("\n").map((line) => h("span", { class: tone(line) }, `${line}\n`)));
}
