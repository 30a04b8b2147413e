// Builds a form from the JSON Schema of a chart's values. The server validates what the form reads.

import { h } from "./dom.js";
import { prose } from "./widgets.js";

export const field = (label, description, control, kind) =>
  h("label.field", { class: kind }, h("span.name", label, control.props.required && h("span.muted", " required")), control, h("small", prose(description)));

/**
 * Returns the form's `fields`, and `read`, which turns its `FormData` into the values that were filled in. It has no
 * field for secrets, which do not belong in a blueprint, or for the `managed` paths, which Castrum sets.
 */
export function schemaForm({ schema, defaults, managed }) {
  const inputs = [];

  function fields(object, path, defaults) {
    const properties = Object.entries(object.properties).map(([key, property]) => [key, resolve(property, schema)]);
    const shown = properties.filter(([key, property]) => !property.writeOnly && !managed.includes([...path, key].join(".")));
    // Only a top-level value is always required. A nested one is required only if its object is set.
    const isRequired = (key) => path.length === 0 && object.required?.includes(key) && [undefined, null, ""].includes(defaults?.[key]);
    const rank = ([key, property]) => (isRequired(key) ? 0 : property.properties ? 3 : editor(property).isMultiline ? 2 : 1);
    shown.sort((a, b) => rank(a) - rank(b));
    return shown.map(([key, property]) => {
      if (!property.properties) return input([...path, key], property, defaults?.[key] ?? property.default, isRequired(key));
      const description = h("small.full", prose(property.description ?? ""));
      return h("details.full", h("summary", key), h("div.fields", description, fields(property, [...path, key], defaults?.[key])));
    });
  }

  function input(path, property, fallback, required) {
    const { control, parse, show = String, hint, isMultiline } = editor(property);
    const name = ["values", ...path].join(".");
    inputs.push({ path, name, parse });
    const placeholder = fallback == null ? "" : show(fallback);
    const description = [property.description, hint].filter(Boolean).join(" ");
    return field(path.at(-1) ?? "values", description, control({ name, placeholder, required }), isMultiline && "full");
  }

  function read(data) {
    const result = {};
    for (const { path, name, parse } of inputs.filter(({ name }) => data.get(name).trim() !== "")) {
      const keys = ["values", ...path];
      const parent = keys.slice(0, -1).reduce((object, key) => (Object.hasOwn(object, key) ? object[key] : (object[key] = {})), result);
      parent[keys.at(-1)] = parse(data.get(name));
    }
    return result.values ?? {};
  }

  return { fields: schema?.properties ? fields(schema, [], defaults) : input([], {}), read };
}

/** Follows a reference within the schema. The target's own nested references are edited as JSON, which ends cycles. */
function resolve(property, root) {
  if (!property.$ref?.startsWith("#/")) return property;
  const target = property.$ref.slice(2).split("/").reduce((schema, key) => schema?.[key], root) ?? {};
  const isFlat = !JSON.stringify(target).includes('"$ref"');
  return isFlat ? { ...target, ...property } : property;
}

const allows = (property, type) => [property?.type].flat().includes(type);
const lines = (text) => text.split(/\r?\n/).filter((line) => line.trim() !== "");

/** Keeps the digits of a whole number that is too large for a JavaScript number. `text` is how `value` was typed. */
const exact = (value, text) => (Number.isSafeInteger(value) || !/^-?[1-9]\d*$/.test(text) ? value : JSON.rawJSON(text));
const parseJson = (text) => JSON.parse(text, (_key, value, context) => exact(value, context?.source));

/** How a value is typed: its `control`, how to `parse` the text, and how to `show` the default. */
function editor(property) {
  const choices = property.enum ?? (property.type === "boolean" ? [true, false] : null);
  if (choices) {
    const options = choices.map((choice) => h("option", { value: JSON.stringify(choice) }, String(choice)));
    const control = ({ placeholder, ...props }) => h("select", props, h("option", { value: "" }, placeholder ? `${placeholder} (default)` : "–"), options);
    return { control, parse: JSON.parse };
  }
  if (allows(property, "string")) return { control: (props) => h("input", { ...props, spellcheck: "false" }), parse: String };
  if (allows(property, "integer") || allows(property, "number")) {
    const limits = { type: "number", min: property.minimum, max: property.maximum, step: allows(property, "number") ? "any" : 1 };
    return { control: (props) => h("input", { ...props, ...limits }), parse: (text) => exact(Number(text), text) };
  }
  const area = { control: (props) => h("textarea", { ...props, rows: 2, spellcheck: "false" }), isMultiline: true };
  if (allows(property, "array") && allows(property.items, "string")) {
    return { ...area, parse: lines, show: (items) => items.join("\n"), hint: "One per line." };
  }
  if (allows(property.additionalProperties, "string")) {
    const parse = (text) => Object.fromEntries(lines(text).map((line) => line.match(/^([^=]*)=?(.*)$/).slice(1)));
    const show = (map) => Object.entries(map).map((pair) => pair.join("=")).join("\n");
    return { ...area, parse, show, hint: "One `NAME=VALUE` per line." };
  }
  const oninput = ({ target }) => target.setCustomValidity(target.value.trim() === "" || isJson(target.value) ? "" : "This is not valid JSON.");
  return { ...area, control: (props) => area.control({ ...props, oninput }), parse: parseJson, show: JSON.stringify, hint: "As JSON." };
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}
