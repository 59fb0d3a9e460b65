// Draws the charts with Plotly.
/* global Plotly */
import { $, incident, lossText, make, seconds, short } from "./status_panels.js";

const OVERLAY_COLORS = ["#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#8a8a8a"]; // the Okabe-Ito palette, as in `outlast plot`

export const overlayColor = (number) => OVERLAY_COLORS[number % OVERLAY_COLORS.length];
const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const faint = (color, share) => `${color}${Math.round(255 * share).toString(16).padStart(2, "0")}`;
// Plotly renders HTML tags and entities in legends and tooltips.
const asText = (text) => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");
const touch = matchMedia("(pointer: coarse)");

function layout(overrides) {
  const axis = { gridcolor: css("grid"), linecolor: css("edge"), zeroline: false, tickfont: { color: css("soft"), size: 11 }, automargin: true };
  return {
    paper_bgcolor: "transparent", plot_bgcolor: "transparent", showlegend: false, hovermode: "x unified", bargap: 0.3,
    margin: { l: 46, r: 8, t: 8, b: 30 }, dragmode: touch.matches ? false : "zoom",
    font: { color: css("text"), size: 12 },
    hoverlabel: { bgcolor: css("card"), bordercolor: css("edge"), font: { color: css("text"), size: 12 } },
    ...overrides,
    xaxis: { ...axis, showgrid: false, ...overrides.xaxis },
    yaxis: { ...axis, fixedrange: true, ...overrides.yaxis },
    ...(overrides.yaxis2 && { yaxis2: { ...axis, fixedrange: true, ...overrides.yaxis2 } }),
  };
}

const draw = (id, traces, overrides, label) => {
  const node = document.getElementById(id);
  node.setAttribute("aria-label", label);
  return Plotly.react(node, traces, layout(overrides), { displayModeBar: false, responsive: true, doubleClick: false });
};

const MAX_STEP_TICKS = 7;

// Plotly would put ticks between a few steps, and round their labels to the same number.
const stepsAxis = ([first, last]) => ({
  range: [first - 0.5, Math.max(last, first + 1) + 0.5], tickformat: ",d", hoverformat: ",d", showticklabels: last > 0,
  ...(last - first < MAX_STEP_TICKS ? { tickmode: "linear", dtick: 1 } : { tickmode: "auto", nticks: MAX_STEP_TICKS }),
});

// Returns a y range that contains all values.
function limits(values) {
  const sorted = values.filter(Number.isFinite).sort((a, b) => a - b);
  if (!sorted.length) return undefined;
  const [low, high] = [sorted[0], sorted.at(-1)];
  const margin = 0.06 * (high - low) || 0.1 * Math.abs(high) || 0.1;
  return [low - margin, high + margin];
}

function curve(view, color, name) {
  const { loss: [x, mean, low, high], smooth, step_losses: stepLosses, validation: [at, losses], validation_name: metricName = "" } = view.curves;
  const line = { mode: "lines", hoverinfo: "skip" };
  const isMain = !name, metric = asText(metricName);
  return [
    { ...line, x, y: low, line: { width: 0 } },
    { ...line, x, y: high, line: { width: 0 }, fill: "tonexty", fillcolor: faint(color, isMain ? 0.13 : 0.07) },
    ...(isMain ? [{ ...line, x, y: mean, line: { color: faint(color, 0.4), width: 1 } }] : []),
    { x, y: smooth, mode: "lines", name: name || "loss", line: { color, width: 2 },
      text: smooth.map((value, i) => `${stepLosses[i]} (smoothed: ${lossText(value)})`), hovertemplate: "%{text}" },
    { x: at, y: losses, mode: "lines+markers", name: name ? `${name}, ${metric}` : metric, text: losses.map(lossText), hovertemplate: "%{text}",
      line: { color: isMain ? css("validation") : color, width: 1, dash: "dot" },
      marker: { size: 6, color: css("card"), line: { color: isMain ? css("validation") : color, width: 1.5 } } },
  ];
}

// Plotly's own legend lies over the curves, and doesn't wrap a long name.
function lossLegend(view, others) {
  const entries = [{ view, name: others.length ? view.name : "training", color: css("accent") }, ...others].flatMap(({ view: { curves: data }, name, color }, i) => [
    [`${name}, smoothed`, color, "line"],
    ...(data.validation[0].length ? [[others.length ? `${name}, ${data.validation_name}` : data.validation_name, i ? color : css("validation"), "line dotted"]] : []),
  ]);
  $("loss-legend").replaceChildren(...entries.map(([label, color, style]) => {
    const item = make("li", label), line = make("i", "", style);
    line.style.color = color;
    item.prepend(line);
    return item;
  }));
}

export function curves(view, others) {
  const { curves: { loss, smooth, validation }, incidents } = view;
  const part = [view.part[0], Math.max(view.part[1], ...others.map((o) => o.view.part[1]))];
  const all = others.map(({ view: other, name, color }) => curve(other, color, asText(name))).flat();
  const values = [view, ...others.map((o) => o.view)].flatMap((v) => [...v.curves.loss[2], ...v.curves.loss[3], ...v.curves.validation[1]]);
  const shapes = incidents.map((i) => ({ type: "line", x0: i.step, x1: i.step, yref: "paper", y0: 0, y1: 1, layer: "below",
    line: { color: faint(css("trouble"), 0.45), width: 1, dash: "dot" } }));
  const range = limits(values);
  const floor = range ? range[0] + 0.012 * (range[1] - range[0]) : 0;
  const marks = { x: incidents.map((i) => i.step), y: incidents.map(() => floor), text: incidents.map((i) => asText(incident(i))), mode: "markers",
    marker: { symbol: "triangle-up", size: 8, color: css("trouble") }, hovertemplate: "%{text}<extra></extra>", cliponaxis: false };
  const summary = smooth.length ? `Loss, ${lossText(smooth[0])} at step ${loss[0][0]} to ${lossText(smooth.at(-1))} at step ${loss[0].at(-1)}` : "Loss: no steps yet";
  showGradNorm([view, ...others.map((o) => o.view)].some((v) => curveOf(v, "grad_norm")[0].length));
  lossLegend(view, others);
  draw("loss", [...all, ...curve(view, css("accent")), marks], {
    xaxis: stepsAxis(part), yaxis: { range, exponentformat: "e", showticklabels: Boolean(range) }, shapes,
  }, summary + (validation[1].length ? `; validation ${lossText(validation[1].at(-1))}` : ""));

  const rate = view.now ? `${view.now.rate_unit} per second` : "throughput";
  const small = [["grad_norm", "gradient norm", ".3~g"], ["speed", rate, ",.3~r"], ["lr", "learning rate", ".2~g"]];
  for (const [id, name, format] of small) {
    const series = curveOf(view, id); // steps, raw values, smoothed values
    const line = ([x, , y], color, label) => ({ x, y, mode: "lines", name: label, line: { color, width: 1.8 }, hovertemplate: `%{y:${format}}` });
    const raw = { x: series[0], y: series[1], mode: "lines", hoverinfo: "skip", line: { color: faint(css("accent"), 0.3), width: 1 } };
    const overlays = others.map((o) => line(curveOf(o.view, id), o.color, asText(o.name)));
    const max = Math.max(...series[1], ...others.flatMap((o) => curveOf(o.view, id)[2]), 0);
    draw(id, [...overlays, raw, line(series, css("accent"), name)], { xaxis: stepsAxis(part), yaxis: { range: [0, 1.08 * max || 1], tickformat: format, nticks: 5, showticklabels: max > 0 } },
      series[1].length ? `${name}: latest ${short(series[1].at(-1))}, maximum ${short(max)}` : `${name}: no steps yet`);
  }
}

const curveOf = (view, id) => view.curves[id === "speed" ? "rate" : id] ?? [[], [], []];

// Some runs, such as semi-synchronous ones, report no gradient norm.
function showGradNorm(visible) {
  const section = document.getElementById("grad_norm-section");
  if (section.hidden !== visible) return;
  section.hidden = !visible;
  dispatchEvent(new Event("resize")); // the other charts change their height, and Plotly only watches the window
}

const STATES = ["training", "slow", "spare", "healing", "paused", "gone"];

export function legend() {
  const labels = { slow: "slow: does less than half its share of the work", spare: "spare: left out, or a step has no work for it", healing: "starting or catching up",
    paused: "paused or cut off", gone: "died, or died while starting" };
  document.getElementById("legend").replaceChildren(...STATES.map((state) => {
    const item = make("li", labels[state] ?? state);
    item.prepend(make("i", "", `swatch ${state}`));
    return item;
  }));
}

// Returns a label for each area of the shares, in the middle of its longest stretch of sufficient height, if it fits there.
function shareLabels(shares, middles, width) {
  const below = middles.map(() => 0);
  return Object.entries(shares).flatMap(([name, share]) => {
    const center = share.map((s, i) => below[i] + s / 2);
    share.forEach((s, i) => { below[i] += s; });
    let from = 0, best = [0, 0];
    share.forEach((s, i) => {
      if (Math.abs(center[i] - center[from]) > s / 2 - 0.06) from = i; // the label's line has left the area
      if (s > 0.12 && i - from > best[1] - best[0]) best = [from, i];
    });
    if ((best[1] - best[0]) * width / share.length < 8 * name.length) return [];
    return [{ x: middles[(best[0] + best[1]) >> 1], y: center[best[0]], yref: "y2", text: asText(name), showarrow: false, font: { size: 11 } }];
  });
}

export function groups(view) {
  const { edges, groups: rows = {}, states = [], shares = {} } = view.lanes;
  const names = Object.keys(rows), when = edges.map((t) => new Date(1000 * t));
  const node = document.getElementById("groups");
  const lanes = Math.min(24 * Math.max(names.length, 1), 720), work = names.length > 1 ? 130 : 0;
  const height = lanes + work + 64;
  node.style.height = `${height}px`;
  const bars = STATES.map((state) => {
    const found = names.flatMap((name) => rows[name].filter(([s]) => states[s] === state).map(([, from, to]) => [name, from, to]));
    return { type: "bar", orientation: "h", name: state, y: found.map(([name]) => asText(name)), base: found.map(([, from]) => when[from]),
      x: found.map(([, from, to]) => 1000 * (edges[to] - edges[from])), marker: { color: css(state), line: { width: 0 } },
      text: found.map(([, from, to]) => seconds(edges[to] - edges[from])), textposition: "none", hovertemplate: `%{y} ${state} for %{text}<extra></extra>` };
  });
  const middles = edges.slice(1).map((t, i) => new Date(500 * (t + edges[i])));
  const areas = (work ? Object.keys(shares) : []).map((name, i) => ({ x: middles, y: shares[name], name: asText(name), stackgroup: "work", yaxis: "y2", mode: "lines",
    line: { width: 0.5, color: css("card"), shape: "hvh" }, fillcolor: css(`share-${i % 4}`), hovertemplate: `%{fullData.name} %{y:.0%}<extra></extra>` }));
  const split = work / (lanes + work);
  return draw("groups", [...bars, ...areas], {
    height, // Plotly measures its element only when the window is resized
    barmode: "overlay", hovermode: "closest", annotations: work ? shareLabels(shares, middles, node.clientWidth - 100) : [], margin: { l: 46, r: 8, t: 4, b: 40 },
    xaxis: { type: "date", visible: when.length > 0, range: [when[0], when.at(-1)], nticks: Math.max(3, Math.floor(node.clientWidth / 130)), tickangle: 0, anchor: work ? "y2" : "y" },
    yaxis: { domain: [split ? split + 0.05 : 0, 1], autorange: "reversed", showgrid: false, type: "category", categoryarray: names.map(asText), categoryorder: "array",
      ...(names.length > 50 && { nticks: 40 }) },
    ...(work && { yaxis2: { domain: [0, split], range: [0, 1], tickformat: ".0%", tickvals: [0, 0.5, 1], showgrid: false } }),
  }, names.map((name) => `${name} ${states[rows[name].at(-1)[0]]}`).join(", ") || "Groups: none yet");
}
