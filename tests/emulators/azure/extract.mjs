// extract.mjs PACKAGE_DIR GROUP...: prints the operations of these groups in an Azure SDK package as JSON, with the mappers
// (schemas) that they use. The operation specs are not exported, so they are cut out of the generated source.
import fs from "node:fs";
import vm from "node:vm";

const [root, ...groups] = process.argv.slice(2);
const source = ["dist/esm", "dist-esm/src"].map((dir) => `${root}/${dir}`).find(fs.existsSync);
const read = (file) => fs.readFileSync(`${source}/${file}.js`, "utf8");

function load(file, imports) {
  const scope = { ...imports };
  vm.runInNewContext(read(file).replace(/^import .*$/gm, "").replace(/^export (const|let) /gm, "var "), scope);
  return scope;
}

const Mappers = load("models/mappers", {});
const aliases = Object.fromEntries(Object.entries(Mappers).map(([name, mapper]) => [`${name}Mapper`, mapper]));
const Parameters = load("models/parameters", aliases);

const operations = groups.flatMap((group) =>
  [...read(`operations/${group}`).matchAll(/^const \w+OperationSpec = (\{.*?^\});/gms)]
    .map(([, spec]) => vm.runInNewContext(`(${spec})`, { Mappers, Parameters, serializer: undefined }))
    .filter((spec) => spec.path.startsWith("/subscriptions/")),
);

// Replaces each named mapper with a reference to it, and writes patterns as text.
const mappers = {};
function compact(value) {
  const replace = (key, field) => {
    if (key === "Pattern") return field.source;
    if (key !== "type" || !field.className) return field;
    if (!(field.className in mappers)) {
      mappers[field.className] = null;
      mappers[field.className] = compact(Mappers[field.className].type.modelProperties ?? {});
    }
    return { name: "Composite", className: field.className };
  };
  return JSON.parse(JSON.stringify(value, replace));
}

console.log(JSON.stringify({ operations: compact(operations), mappers }));
