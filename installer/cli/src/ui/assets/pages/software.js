import { h } from "../dom.js";
import { ago } from "../format.js";
import { badge, card, link, loaded, muted, readiness, table, tags } from "../widgets.js";

const isJob = ({ kind }) => kind === "Job" || kind === "CronJob";

export default function software() {
  return { topics: ["software"], render: ({ software, status }) => loaded(software, (releases) => content(releases, status?.data)) };
}

function content(releases, cluster) {
  const ingress =
    cluster?.ingress_address ?? cluster?.endpoints.find(({ role, ports }) => role === "public-agent" || ports.includes("80/tcp"))?.address;
  const workloads = releases.flatMap(({ name, observed }) =>
    (observed?.workloads ?? []).map((workload) => ({ ...workload, release: name, namespace: observed.namespace })),
  );
  return [
    card("Releases", releaseTable(releases, ingress), h("a", { href: link(["catalog"]) }, "Add from the catalog")),
    card("Services", serviceTable(workloads.filter((workload) => !isJob(workload)))),
    card("Jobs", jobTable(workloads.filter(isJob))),
  ];
}

/** The ready replicas of a release's services. */
export function replicas({ observed }) {
  const services = observed?.workloads.filter((workload) => !isJob(workload)) ?? [];
  const total = (field) => services.reduce((sum, service) => sum + service[field], 0);
  return services.length > 0 ? readiness(total("ready"), total("desired")) : muted("–");
}

const url = (address) =>
  h("div", /^https?:\/\/[^*]+$/.test(address) ? h("a", { href: address, target: "_blank", rel: "noreferrer" }, address) : address);

/** An Ingress rule for every host name is linked by the address `ingress`. */
function releaseTable(releases, ingress) {
  const columns = [
    ["Release", ({ name }) => h("strong", name)],
    ["State", ({ tone, status, observed }) => [badge(tone, status), observed?.missing.map((object) => h("small", object))]],
    ["Source", ({ source }) => source ?? muted("not in the blueprint")],
    ["Version", ({ observed }) => observed?.version, "mono"],
    ["Revision", ({ observed }) => observed?.revision, "number"],
    ["Namespace", ({ observed }) => observed?.namespace],
    ["Volumes", ({ observed }) => tags(observed?.volumes.map(({ name }) => name) ?? []), "wrap"],
    ["URL", ({ observed }) => observed?.urls.map((address) => url(address.replace("//*/", `//${ingress ?? "*"}/`)))],
  ];
  return table(releases, ({ name }) => name, columns, "The blueprint declares no software.");
}

const workloadKey = ({ release, kind, name }) => `${release}/${kind}/${name}`;

const WORKLOAD_COLUMNS = [
  ["Name", ({ namespace, kind, name }) => h("a", { href: link(["workloads", namespace, kind, name]) }, name)],
  ["Kind", ({ kind }) => kind],
  ["Release", ({ release }) => release],
];
const LOGS_COLUMN = ["Logs", ({ namespace, name }) => h("a", { href: link(["logs"], { namespace, pod: name }), "aria-label": `Logs of ${name}` }, "Logs"), "number"];

function serviceTable(services) {
  const columns = [...WORKLOAD_COLUMNS, ["Ready", ({ ready, desired }) => readiness(ready, desired)], LOGS_COLUMN];
  return table(services, workloadKey, columns, "No release runs a service.");
}

function jobTable(jobs) {
  const state = ({ schedule, ready, desired }) =>
    schedule ? badge("change", "scheduled") : ready >= desired ? badge("good", "complete") : badge("warn", "not complete");
  const columns = [
    ...WORKLOAD_COLUMNS,
    ["State", state],
    ["Schedule", ({ schedule }) => schedule, "mono"],
    ["Last success", ({ last_success }) => muted(last_success ? ago(last_success) : "never")],
    LOGS_COLUMN,
  ];
  return table(jobs, workloadKey, columns, "No release runs a job.");
}
