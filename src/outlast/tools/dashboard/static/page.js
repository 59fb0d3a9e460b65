// Polls the server, renders the responses, and handles zooming and run comparison.
import { overlayColor, curves, groups, legend } from "./figures.js";
import { $, incidents, make, now, texts } from "./status_panels.js";

const POLL_INTERVAL_MS = 1000;

const training = new URLSearchParams(location.search).get("training") ?? 0; // 0 follows the latest
const requested = { first: 0, last: 0, newest: 0 }; // 0 leaves a bound open; `newest` follows that many latest steps
const others = new Map(); // name of an overlaid run -> {name, color, view}
let view = null;
let selectedStep = null; // the step whose samples are shown, or null for the newest
let lastRequest = 0;
let stale = true; // the requested range differs from the drawn one

async function fetchJson(path, params) {
  const response = await fetch(`${path}?${new URLSearchParams({ training, ...params })}`);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

const part = () => requested.newest && view ? { first: Math.max(1, view.now.step - requested.newest + 1), last: 0 } : { first: requested.first, last: requested.last };

async function poll() {
  const number = ++lastRequest;
  const response = await fetchJson("view", stale || view.read < 1 ? part() : { ...part(), version: view.version });
  if (number !== lastRequest) return; // a newer request has superseded this one
  receive(response);
}

function receive(response) {
  notify(response.is_last ? "The launcher has exited. To explore the run, use `outlast watch RUN`." : "");
  render({ ...response, isStale: response.is_last });
}

function render(response) {
  view = { ...view, ...response };
  now(view);
  incidents(view);
  if (!("curves" in response)) return;
  stale = false;
  show();
}

function show() {
  const [first, last] = view.part;
  const showsAll = !requested.first && !requested.last && !requested.newest;
  $("part").textContent = showsAll ? "" : `steps ${first.toLocaleString("en")} to ${last.toLocaleString("en")}`;
  $("all").setAttribute("aria-pressed", showsAll);
  $("newest").setAttribute("aria-pressed", requested.newest > 0);
  for (const id of ["out", "back"]) $(id).disabled = first <= 1 && (id === "back" || last >= view.now.step);
  $("on").disabled = last >= view.now.step;
  samples();
  draw();
}

let drawn = false;
function draw() {
  if (!window.Plotly || !view) return; // Plotly is large, so the text is rendered before it loads
  curves(view, [...others.values()].filter((other) => other.view));
  groups(view);
  if (!drawn) bindMouseZoom();
  drawn = true;
}

function zoomTo(first, last) {
  const end = view.now.step;
  [first, last] = [Math.max(1, Math.round(first)), Math.min(end, Math.round(last))];
  if (last <= first) last = Math.min(end, first + 1);
  Object.assign(requested, { first: first > 1 ? first : 0, last: last < end ? last : 0, newest: 0 });
  refresh();
}

function refresh() {
  stale = true;
  return Promise.all([poll(), ...[...others.values()].map((other) => loadOverlay(other))]).then(draw, showError);
}

// Returns whether the run has new data, which it has if it isn't at the given version.
async function loadOverlay(other, version = -1) {
  const response = await fetchJson("view", { run: other.name, ...part(), version });
  if ("curves" in response) other.view = response;
  return "curves" in response;
}

// Zooming with the mouse, keys and buttons ----------------------------------------------------------

const moves = {
  all: () => { Object.assign(requested, { first: 0, last: 0, newest: 0 }); refresh(); },
  newest: () => { Object.assign(requested, { first: 0, last: 0, newest: Math.max(20, Math.round(view.now.step / 5)) }); refresh(); },
  in: ([a, b]) => zoomTo(a + (b - a) / 4, b - (b - a) / 4),
  out: ([a, b]) => zoomTo(a - (b - a) / 2, b + (b - a) / 2),
  back: ([a, b]) => zoomTo(Math.max(1, a - (b - a) / 2), Math.max(1, a - (b - a) / 2) + b - a),
  on: ([a, b]) => zoomTo(Math.min(view.now.step, b + (b - a) / 2) - (b - a), Math.min(view.now.step, b + (b - a) / 2)),
};
const keys = { 0: "all", n: "newest", "+": "in", "=": "in", "-": "out", ArrowLeft: "back", ArrowRight: "on" };

for (const [id, move] of Object.entries(moves)) $(id).addEventListener("click", () => view && move(view.part));
for (const chart of document.querySelectorAll(".chart")) {
  chart.addEventListener("keydown", (event) => {
    if (!view || event.ctrlKey || event.metaKey || event.altKey || !(event.key in keys)) return;
    event.preventDefault();
    moves[keys[event.key]](view.part);
  });
}

function bindMouseZoom() {
  for (const id of ["loss", "grad_norm", "speed", "lr", "groups"]) {
    $(id).on("plotly_relayout", (change) => {
      const [from, to] = [change["xaxis.range[0]"], change["xaxis.range[1]"]];
      if (from === undefined) return;
      if (id !== "groups") zoomTo(from, to);
      else fetchJson("steps", { since: new Date(from) / 1000, until: new Date(to) / 1000 }).then(([first, last]) => zoomTo(first, last)).catch(showError);
    });
    $(id).on("plotly_doubleclick", moves.all);
  }
}

// Other runs and samples ----------------------------------------------------------------------------

$("compare").addEventListener("toggle", async () => {
  if (!$("compare").open) return;
  const names = await fetchJson("runs", {});
  const rows = names.map((name, number) => {
    const row = make("label"), box = make("input"), line = make("i");
    box.type = "checkbox";
    box.checked = others.has(name);
    line.style.color = overlayColor(number);
    box.addEventListener("change", () => {
      if (box.checked) others.set(name, { name, color: overlayColor(number), view: null });
      else others.delete(name);
      refresh();
    });
    row.append(box, line, name);
    return row;
  });
  $("others").replaceChildren(make("legend", names.length ? "Other runs in this directory" : "There are no other runs in this directory."), ...rows);
});
document.addEventListener("click", (event) => { if (!$("compare").contains(event.target)) $("compare").open = false; });
document.addEventListener("keydown", (event) => { if (event.key === "Escape") $("compare").open = false; });

let samplesStep = null; // the step whose samples are loaded
async function samples() {
  const steps = view.prompts;
  $("samples").hidden = !steps.length;
  if (!steps.length) return;
  const step = steps.includes(selectedStep) ? selectedStep : steps.at(-1);
  $("samples-at").max = steps.length - 1;
  $("samples-at").value = steps.indexOf(step);
  $("samples-at").setAttribute("aria-valuetext", `step ${step}`);
  if (step === samplesStep) return;
  samplesStep = step;
  texts(step, await fetchJson("prompts", { step }));
}
$("samples-at").addEventListener("input", (event) => {
  const index = Number(event.target.value);
  selectedStep = index < view.prompts.length - 1 ? view.prompts[index] : null;
  samples().catch(showError);
});

// Polling -------------------------------------------------------------------------------------------

function showError(error) {
  if (!(error instanceof TypeError)) notify(`Dashboard error: ${error.message}`);
  else if (!view?.isStale) {
    notify("Lost the connection to the server; showing the last known state. If the launcher has exited, run `outlast watch RUN` to view the run again.");
    if (view) render({ isStale: true });
  }
}

function notify(text) {
  $("connection").hidden = !text;
  $("connection").textContent = text;
}

// A launcher answers this request as it exits, even if the page is hidden and doesn't poll.
async function awaitEnd() {
  try {
    let last = null;
    while (!last) last = await fetchJson("end", part());
    lastRequest++;
    receive(last);
  } catch {
    // The next poll reports the error.
  }
  setTimeout(awaitEnd, POLL_INTERVAL_MS); // the same command may start a new server
}

async function tick() {
  try {
    if (!document.hidden || !view) {
      await poll();
      for (const other of others.values()) if (await loadOverlay(other, other.view?.version)) draw();
    }
  } catch (error) {
    showError(error);
  }
  setTimeout(tick, POLL_INTERVAL_MS);
}

legend();
$("library").addEventListener("load", draw);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => view && show());
tick();
awaitEnd();
