// Renders the status header, the metric tiles, the incident table and the samples.
// Strings from a run are always inserted as text, never as markup.

const KINDS = {
  kill: "killed (injected fault)", crash: "died", stop: "paused (injected fault)", join: "joined", leave: "left",
  lighthouse: "lighthouse lost", lost: "dropped out", bucket: "lost the bucket", "failed attempt": "step retried",
  rollback: "rolled back", stall: "no step, for no recorded reason", nonfinite: "the loss became NaN or infinite",
};

export const $ = (id) => document.getElementById(id);

export const make = (tag, text = "", name = "") => {
  const node = document.createElement(tag);
  node.textContent = text;
  if (name) node.className = name;
  return node;
};

const keyOf = (node) => node.dataset?.key ?? node.nodeName;

// Gives an element new contents, but keeps the nodes that stay the same, because replacing one clears the selection.
function update(parent, ...contents) {
  const nodes = contents.map((each) => typeof each === "string" ? new Text(each) : each);
  const keys = new Set(nodes.map(keyOf));
  for (const old of [...parent.childNodes]) if (!keys.has(keyOf(old))) old.remove();
  nodes.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old || keyOf(old) !== keyOf(node)) parent.insertBefore(node, old ?? null);
    else if (old.isEqualNode(node)) return;
    else if (old instanceof Text) old.data = node.data;
    else {
      old.className = node.className;
      update(old, ...node.childNodes);
    }
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

// As `format_loss` in Python.
export const lossText = (value) =>
  !value || (Math.abs(value) >= 1e-3 && Math.abs(value) < 1e6) ? value.toFixed(4) : value.toExponential(2).replace(/(?<=e.)\d$/, "0$&");

export const short = (value) =>
  value == null ? "–" : value.toLocaleString("en", { notation: value >= 1e5 ? "compact" : "standard", maximumSignificantDigits: 4 });

export const seconds = (s) => {
  if (s == null) return "–";
  if (s < 9.95) return `${s.toFixed(s < 1 ? 2 : 1)} s`;
  const whole = Math.round(s);
  const [h, m] = [Math.floor(whole / 3600), Math.floor(whole / 60) % 60];
  if (h >= 48) return `${Math.round(h / 24)} days`;
  return h ? `${h} h ${m} min` : m ? `${m} min ${whole % 60} s` : `${whole} s`;
};

const clock = (t, withDay) =>
  new Date(1000 * t).toLocaleString([], { ...(withDay && { day: "numeric", month: "short" }), hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

function whatHappened({ kind, stopped_by: trigger }) {
  if (!trigger) return KINDS[kind] ?? kind;
  if (trigger === "preemption") return "was preempted";
  if (trigger === "stop_command") return "was stopped (outlast stop)";
  // Many providers and schedulers announce a preemption only with SIGTERM, but so does `kill`.
  return trigger === "SIGTERM" ? "was preempted or stopped (SIGTERM)" : `was stopped (${trigger})`;
}

export const incident = (i) => i.group == null ? whatHappened(i) : `${i.host ? `${i.host} (g${i.group})` : `g${i.group}`} ${whatHappened(i)}`;

function trainingLinks({ training, trainings }) {
  const nav = document.getElementById("trainings"), key = `${training}/${trainings}`;
  if (nav.dataset.key === key) return; // replacing a link would take the focus from it
  nav.dataset.key = key;
  nav.hidden = trainings < 2;
  nav.replaceChildren(...Array.from({ length: trainings }, (_, index) => {
    const number = index + 1, link = make("a", `Training ${number}`);
    link.href = number < trainings ? `?training=${number}` : "?";
    if (number === training) link.setAttribute("aria-current", "page");
    return link;
  }));
}

function tile(name, value, below = "") {
  const out = make("div"), dd = make("dd");
  out.dataset.key = name;
  dd.append(value);
  if (below) dd.append(make("small", below));
  out.append(make("dt", name), dd);
  return out;
}

function dots({ groups, hosts, spares }) {
  const out = make("span", "", "dots");
  const names = Object.entries(groups);
  for (const [name, groupState] of names.slice(0, 24)) {
    const state = groupState === "training" && spares.includes(name) ? "spare" : groupState;
    const one = make("span", hosts[name] ? `${name} on ${hosts[name]}` : name);
    one.prepend(make("i", "", `swatch ${state}`));
    if (state !== "training") one.append(`: ${state}`);
    out.append(one);
  }
  if (names.length > 24) out.append(make("span", `and ${names.length - 24} more`));
  return out;
}

function checkpointDetail({ failed, last_finite_step: finite, path }) {
  if (failed) return `a later checkpoint failed: ${failed}`;
  if (finite == null) return path;
  return "its weights aren't finite" + (finite ? `; those of step ${finite.toLocaleString("en")} are` : "");
}

function progress(view) {
  const n = view.now, count = (number) => number.toLocaleString("en");
  const total = n.steps || n.expected_steps;
  $("progress").hidden = !total;
  $("progress").max = total || 1;
  $("progress").value = n.step;
  const step = `step ${count(n.step)}` + (total ? ` of ${n.steps ? "" : "about "}${count(total)}` : "");
  const epoch = n.epoch ? `, epoch ${count(n.epoch)}` + (n.epochs ? ` of ${count(n.epochs)}` : "") : "";
  update($("step"), step + epoch);
  $("step").title = n.expected_steps ? "Estimated from the lengths of the script's loops, which it may leave earlier" : "";
  const left = n.left_s != null && !view.isStale ? `about ${seconds(n.left_s)} left` : "";
  update($("left"), view.read < 1 ? `loading events: ${Math.floor(100 * view.read)} %` : left);
}

// `view.isStale` says that the server is gone, so that a run which was in progress may be in any state by now.
export function now(view) {
  const n = view.now;
  const running = ["training", "waiting", "starting", "finishing", "stopping"].includes(n.state);
  const state = running && view.isStale ? "disconnected" : n.state;
  const total = n.steps || (n.expected_steps ? `~${n.expected_steps}` : "?");
  document.title = `${state === "training" ? "" : `${state} · `}${n.step}/${total} · ${view.name}`;
  update($("name"), view.name);
  trainingLinks(n);
  const since = n.now - n.heard;
  const when = view.isStale || since >= 86400 ? clock(n.heard, true) : `${seconds(since)} ago`;
  $("state").className = `state ${state}`;
  update($("state"), running || !n.heard ? state : `${state} ${when}`);
  progress(view);
  $("why").hidden = !n.why || ["training", "finished", "disconnected"].includes(state);
  update($("why"), n.stalled_s != null ? `Training has been stalled for ${seconds(n.stalled_s)}: ` : "", n.why);
  const failure = n.state !== "failed" && n.last_failure;
  const warnings = [
    ...[n.loss_warning, ...n.suspect, ...n.lost_with_leader].filter(Boolean).map((text) => `Warning: ${text}`),
    ...n.left_out.map((each) => each.reason),
    failure && `A launch failed on ${clock(failure.t, true)} with exit code ${failure.code}: ${failure.reason}`,
    n.skipped,
    n.stop,
  ].filter(Boolean);
  update($("suspect"), ...warnings.map((text) => make("p", text, "why")));
  $("damaged").hidden = !n.damaged;
  update($("damaged"), n.damaged && `The dashboard ${n.damaged}`);
  $("time-spent").hidden = !n.time_spent;
  update($("time-spent"), `Time spent: ${n.time_spent}`);
  $("loss-unit").textContent = n.loss_unit;
  $("speed-unit").textContent = `${n.rate_unit} per second`;

  // In a pool, each new host has new groups, so those of lost hosts would pile up.
  const groups = Object.fromEntries(Object.entries(n.groups).filter(([name, state]) =>
    state !== "gone" || !n.hosts[name] || n.live_hosts.includes(n.hosts[name])));
  const alive = Object.values(groups).filter((state) => !["gone", "paused"].includes(state)).length;
  const tiles = [tile("Loss", n.loss_text || "–")];
  if (n.evaluation) {
    const { name, step, value } = n.evaluation;
    tiles.push(tile("Evaluation", value == null ? "not finite" : lossText(value), `${name} at step ${step.toLocaleString("en")}`));
  }
  if (n.best) tiles.push(tile("Best step", n.best.step.toLocaleString("en"), `${n.best.name} ${lossText(n.best.value)}`));
  tiles.push(tile(running ? "Throughput" : "Final throughput", short(n.rate), `${n.rate_unit} per second`));
  if (running) {
    const more = n.max_groups - Math.max(alive, n.members.length); // a store may lack a member's events
    tiles.push(tile(`Groups: ${alive} of ${Object.keys(groups).length} alive`, dots({ ...n, groups }), more > 0 ? `${more} more could be used` : ""));
  }
  if (n.rounds) {
    tiles.push(tile(`Round ${n.rounds.round}`, `${Math.round(100 * n.rounds.computing)} % of time computing`,
      `${(n.rounds.sent_bytes / 1e6).toFixed(2)} MB sent per group; fragment ${n.rounds.fragment}`));
  }
  if (n.step_age_s != null) tiles.push(tile("Last step", view.isStale ? clock(n.now - n.step_age_s) : `${seconds(n.step_age_s)} ago`));
  if (n.lost_s != null) tiles.push(tile("Lost to failures", n.lost_s ? seconds(n.lost_s) : "none"));
  tiles.push(n.save?.step ? tile("Latest checkpoint", `step ${n.save.step.toLocaleString("en")}`, checkpointDetail(n.save))
    : tile("Latest checkpoint", "none yet"));
  if (n.state !== "finished") tiles.push(tile("Work at risk", seconds(n.at_risk.seconds + n.at_risk.unreported_s), `steps without a checkpoint: ${n.at_risk.steps.toLocaleString("en")}${n.at_risk.unreported_s ? " or more" : ""}`));
  if (n.save?.store_failed) tiles.push(tile("Checkpoint store", "uploads failing", n.save.store_failed));
  update($("now"), ...tiles);
}

export function incidents(view) {
  const days = view.incidents.length && view.incidents.at(-1).t - view.incidents[0].t > 80000;
  const hasEnded = view.isStale || ["failed", "stopped", "finished"].includes(view.now.state);
  const rows = view.incidents.toReversed().map((i) => {
    const row = make("tr");
    row.dataset.key = `${i.t} ${i.kind} ${i.group}`;
    const isOngoing = !hasEnded && i.gap_s == null && i.step > view.now.step && view.now.step_age_s != null;
    const stall = isOngoing ? `${seconds(view.now.step_age_s)} so far` : seconds(i.gap_s);
    const cells = [clock(i.t, days), i.step.toLocaleString("en"), incident(i) + (i.error ? `: ${i.error}` : ""), stall, seconds(i.heal_s), i.redone_units ?? "–"];
    row.append(...cells.map((text) => make("td", text)));
    return row;
  });
  const none = make("tr"), cell = make("td", "No incidents in this range.");
  cell.colSpan = 6;
  none.dataset.key = "none";
  none.append(cell);
  update($("incidents"), ...(rows.length ? rows : [none]));
  const more = view.troubles > 50 ? `the last 50 of ${view.troubles.toLocaleString("en")}; zoom in for others` : "";
  document.getElementById("incidents-count").textContent = more;
}

export function texts(step, completions) {
  document.getElementById("samples-step").textContent = `after step ${step.toLocaleString("en")}`;
  document.getElementById("texts").replaceChildren(...Object.entries(completions).map(([prompt, text]) => {
    const out = make("pre");
    out.append(make("b", prompt), text);
    return out;
  }));
}
