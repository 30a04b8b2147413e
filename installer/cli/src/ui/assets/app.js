// The frame of the dashboard: navigation, keyboard shortcuts, and the connection that keeps the open page current.
//
// A page is a function of `{ id, query, account, polls, redraw }` that returns `{ topics, render }`. `render` receives
// the latest result of each topic. Topics need the blueprint and the keyring, and every page then gets `status`.
// With only a kubeconfig, there is an `account` instead.

import { Polls, request, signIn, watch } from "./api.js";
import { h, render } from "./dom.js";
import { badge, errorNotice, link, notes } from "./widgets.js";
import alerts from "./pages/alerts.js";
import backups from "./pages/backups.js";
import catalog from "./pages/catalog.js";
import components from "./pages/components.js";
import events from "./pages/events.js";
import logs from "./pages/logs.js";
import node from "./pages/node.js";
import nodes from "./pages/nodes.js";
import overview, { clusterState } from "./pages/overview.js";
import install from "./pages/package.js";
import { pod, pods } from "./pages/pods.js";
import routes from "./pages/routes.js";
import runs from "./pages/runs.js";
import software from "./pages/software.js";
import volumes from "./pages/volumes.js";
import { workload, workloads } from "./pages/workloads.js";

const PLATFORM_SECTIONS = [
  { path: "", title: "Overview", key: "o", page: overview, icon: "M2 2h5v6H2zM9 2h5v3H9zM9 7h5v7H9zM2 10h5v4H2z" },
  { path: "nodes", title: "Nodes", key: "n", page: nodes, detail: node, icon: "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h1M4.5 11.25h1" },
  { path: "components", title: "Components", key: "c", page: components, icon: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3" },
  { path: "runs", title: "Runs", key: "r", page: runs, detail: runs, icon: "M2 3.5h6M5 8h7M9 12.5h5" },
  { path: "software", title: "Software", key: "s", page: software, icon: "M8 1.5l6 3v7l-6 3-6-3v-7zM2 4.5l6 3 6-3M8 7.5v7" },
  { path: "catalog", title: "Catalog", key: "p", page: catalog, detail: install, icon: "M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM11.5 9v5M9 11.5h5" },
  { path: "alerts", title: "Alerts", key: "a", page: alerts, icon: "M2.5 11.5L4 9V6a4 4 0 0 1 8 0v3l1.5 2.5zM6.5 14h3" },
  { path: "backups", title: "Backups", key: "b", page: backups, icon: "M2 3h12v3H2zM3 6v7.5h10V6M6.5 9h3" },
];

/** The pages that need only the Kubernetes API. */
const APP_SECTIONS = [
  { path: "workloads", title: "Workloads", key: "w", page: workloads, detail: workload, icon: "M2 5.5h8.5V14H2zM5.5 5.5V2H14v8.5h-3.5" },
  { path: "pods", title: "Pods", key: "d", page: pods, detail: pod, icon: "M5.5 2h5v5h-5zM2 9h5v5H2zM9 9h5v5H9z" },
  { path: "routes", title: "Routes", key: "t", page: routes, icon: "M1.5 8H6l3-4h5M6 8l3 4h5M12 2l2 2-2 2M12 10l2 2-2 2" },
  { path: "volumes", title: "Volumes", key: "v", page: volumes, icon: "M3 4a5 2 0 0 0 10 0A5 2 0 0 0 3 4v8a5 2 0 0 0 10 0V4" },
  { path: "events", title: "Events", key: "e", page: events, icon: "M1.5 8h3l2-5 3 10 2-5h3" },
  { path: "logs", title: "Logs", key: "l", page: logs, icon: "M2.5 4l4 4-4 4M8.5 12h5" },
];

await signIn();
const firstAccount = await request("account");
const hasKeyring = firstAccount.data === null;
const SECTIONS = hasKeyring ? [...PLATFORM_SECTIONS, ...APP_SECTIONS] : APP_SECTIONS;

const results = {};
const polls = new Polls(redraw);
let current;
let connection = "connecting";
let subscription;
let isRedrawPending = false;
let previousKey;

const account = () => (hasKeyring ? undefined : (polls.latest("account") ?? firstAccount));

function navigate() {
  // A restarted `castrum ui` may have other credentials.
  if (location.hash.startsWith("#token=")) return location.reload();

  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, ...parts] = path.split("/").map(decodeURIComponent);
  const section = SECTIONS.find((section) => section.path === name) ?? SECTIONS[0];
  const previous = current;
  const id = section.detail && parts.length > 0 ? parts.join("/") : undefined;
  const open = (id && section.detail) || section.page;
  current = { section, id, address: location.hash, page: open({ id, query: new URLSearchParams(query), account, polls, redraw }) };
  subscribe();
  draw();
  if (previous) {
    window.scrollTo(0, 0);
    focusContent();
  }
}

/** A hidden page watches nothing, so that the server leaves the cluster alone. */
function subscribe() {
  subscription?.abort();
  if (document.hidden || !hasKeyring) return;
  subscription = new AbortController();
  watch(["status", ...(current.page.topics ?? [])], subscription.signal, receive, (state) => {
    connection = state;
    redraw();
  });
}

/** After an error, the last data stays visible. */
function receive(result) {
  results[result.topic] = { data: results[result.topic]?.data, ...result };
  redraw();
}

function redraw() {
  if (isRedrawPending) return;
  isRedrawPending = true;
  requestAnimationFrame(draw);
}

function draw() {
  isRedrawPending = false;
  const status = results.status?.data;
  const brand = hasKeyring
    ? { name: status?.cluster.name, detail: [status?.stack.name, status?.stack.version].filter(Boolean).join(" ") }
    : { name: account().data?.context, detail: account().data?.user.replace(/^system:serviceaccount:/, "") };
  if (!hasKeyring) connection = account().connection ?? "live";

  document.title = [current.id ?? current.section.title, brand.name, "Castrum"].filter(Boolean).join(" · ");
  const frame = () => [h("button.skip", { onclick: focusContent }, "Skip to content"), sidebar(brand), content(status), help()];
  render(document.getElementById("app"), connection === "denied" ? signedOut() : frame());
  polls.endUnused();
}

function sidebar({ name, detail }) {
  const item = (section) =>
    h(
      "a",
      { href: link([section.path]), "aria-current": section === current.section && "page" },
      h("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: section.icon })),
      section.title,
    );
  return h(
    "aside",
    h("div.brand", h("img", { src: "/logo.svg", alt: "Castrum" }), h("div", h("strong", { title: name }, name ?? "Castrum"), h("small", { title: detail }, detail))),
    h("nav", { "aria-label": "Pages" }, SECTIONS.map(item)),
    h(
      "footer",
      h("span", { role: "status" }, connection === "live" ? badge("good", "Live, read-only") : badge("warn", "Connecting")),
      h("button.quiet", { onclick: showHelp, "aria-label": "Keyboard shortcuts" }, h("kbd", "?")),
    ),
  );
}

function content(status) {
  const { section, id, address, page } = current;
  const error = results.status?.error;
  // An error that all topics share, such as an invalid blueprint, is shown once.
  const own = ([topic, result]) => {
    const isShared = topic === "status" || (error && result.error?.message === error.message);
    return [topic, isShared ? { data: result.data } : result];
  };
  const lost = { message: "the connection to `castrum ui` is lost", causes: [], hints: ["start it again if it has stopped"] };
  return h(
    "main",
    { key: address, tabindex: -1 },
    h(
      "header.title",
      id && [h("a", { href: link([section.path]) }, section.title), h("span.muted", { "aria-hidden": "true" }, "/")],
      h("h1", id ?? section.title),
      status && h("a.state", { href: link([status.running ? "runs" : ""]) }, clusterState(status)),
      account()?.data && h("span.state", account().data.namespaces?.join(", ") ?? "All namespaces"),
    ),
    connection === "lost" && errorNotice(lost),
    error && errorNotice(error),
    notes(results.status),
    page.render(Object.fromEntries(Object.entries(results).map(own))),
  );
}

const signedOut = () =>
  h(
    "main.signed-out",
    h("img", { src: "/logo.svg", alt: "Castrum" }),
    h("h1", "This browser has no session"),
    h("p", "The link to the dashboard works once. Restart ", h("code", "castrum ui"), " and open the link that it prints."),
  );

function help() {
  const shortcut = (keys, action) => h("div", h("dt", keys.map((key) => h("kbd", key))), h("dd", action));
  return h(
    "dialog",
    { "aria-label": "Keyboard shortcuts" },
    h("h2", "Keyboard shortcuts"),
    h(
      "dl",
      SECTIONS.map((section) => shortcut(["g", section.key], section.title)),
      shortcut(["/"], "Search on this page"),
      shortcut(["Esc"], "Leave a field"),
      shortcut(["?"], "This list"),
    ),
    h("button", { onclick: () => document.querySelector("dialog").close() }, "Close"),
  );
}

const showHelp = () => document.querySelector("dialog")?.showModal();

const focusContent = () => document.querySelector("main").focus({ preventScroll: true });

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.matches("input, select, textarea")) {
    if (event.key === "Escape") focusContent();
    return;
  }
  const section = previousKey === "g" && SECTIONS.find((section) => section.key === event.key);
  previousKey = event.key;
  if (section) location.hash = link([section.path]);
  else if (event.key === "/") document.querySelector("input[type=search]")?.focus();
  else if (event.key === "?") showHelp();
  else return;
  event.preventDefault();
}

navigate();
window.addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", subscribe);
document.addEventListener("keydown", onKey);
