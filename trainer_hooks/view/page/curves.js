// The charts. Each shows one metric by rollout, and the value of each of its series at the pointer.
"use strict";

// The titles of the known metrics. The first of those that a run has get a chart, in this order.
const TITLES = {
  "rollout/reward": "reward", "rollout/response_length": "response length", "train/loss": "loss",
  "train/train_rollout_logprob_abs_diff": "logprob difference", "tokens_per_s": "tokens/s", "kept_tokens_per_s": "kept tokens/s",
  "seconds/total": "seconds per rollout", "perf/goodput": "goodput", "perf/live_trainer_cells": "live trainer cells",
  "perf/live_rollout_cells": "live servers", "perf/cell_deaths": "cell deaths", "perf/redone_steps": "redone steps",
  "rollout/truncated": "truncated fraction", "tokens_per_step": "tokens per step with drafts", "samples": "samples",
  "eval/reward": "held-out reward",
};
const CHARTS = 9, HEADLINE_DATASETS = 2, PLOT_HEIGHT = 120, SMOOTHED_ABOVE = 100;
const charts = [];  // {box, initial, metric, series, x, y, rolloutAt}
let pointedRollout = null;

const metricsIn = rows => {
  const names = new Set();
  for (const row of rows) for (const name in row) if (Number.isFinite(row[name])) names.add(name);
  return [...names].filter(name => !["rollout_id", "end"].includes(name));
};
const pointsOf = (rows, metric, shift = 0) =>
  rows.filter(row => Number.isFinite(row[metric])).map(row => [row.rollout_id + shift, row[metric]]);

// Return a metric's series, as {kind, name, points}. An evaluation of the built-in trainer lies half a rollout before its own.
function seriesOf(metric, rows) {
  if (scores.has(metric)) return [{kind: "held-out", points: [...scores.get(metric)].sort(([a], [b]) => a - b)}];
  const heldOut = name => ({kind: "held-out", points: pointsOf(evaluationRows(), name, -0.5)});
  const points = pointsOf(rows, metric), span = Math.round(points.length / 40);
  if (!points.length) return [heldOut(metric)];
  const series = points.length <= SMOOTHED_ABOVE || metric.startsWith("perf/") ? [{kind: "curve", points}]
    : [{kind: "raw", points}, {kind: "curve", name: `mean of ${span}`, points: smoothed(points, span)}];
  if (metric == "rollout/reward") series.push({...heldOut("eval/reward"), name: "held out"});
  return series.filter(({points}) => points.length);
}
function smoothed(points, span) {
  let sum = 0;
  return points.map(([x, y], i) => {
    sum += y - (i >= span ? points[i - span][1] : 0);
    return [x, sum / Math.min(i + 1, span)];
  });
}

function extent(values) {
  const [low, high] = values.reduce(([a, b], v) => [Math.min(a, v), Math.max(b, v)], [Infinity, -Infinity]);
  const isFlat = high - low <= 1e-9 * Math.abs(high), margin = isFlat ? Math.abs(high) / 10 || 1 : 0;
  return values.length ? [low - margin, high + margin] : [0, 1];
}
// Return round values that enclose the range from low to high, so there are at least two.
function ticks(low, high, areWhole) {
  const rough = (high - low) / 4, unit = 10 ** Math.floor(Math.log10(rough));
  const size = Math.max(areWhole ? 1 : 0, [1, 2, 5, 10].find(n => n * unit >= rough * 0.999) * unit);
  const first = Math.floor(low / size + 1e-9), count = Math.ceil(high / size - 1e-9) - first + 1;
  return Array.from({length: count}, (_, i) => +((first + i) * size).toPrecision(12));
}
// Return the ticks of a metric's vertical axis. Counts start at 0, and fractions end at 1 at most.
function levelsOf(metric, values) {
  const [low, high] = extent(values);
  if (/^(perf\/(live_|cell_deaths|redone)|cells\/|refit\/failed|samples$)/.test(metric))
    return ticks(0, values.reduce((a, b) => Math.max(a, b), 1), true);
  return ["perf/goodput", "rollout/truncated"].includes(metric) ? ticks(Math.max(0, low), Math.min(1, high)) : ticks(low, high);
}
// Return the significant digits that state each level exactly.
function digitsFor(levels) {
  const magnitude = x => Math.floor(Math.log10(Math.abs(x)) + 1e-6);
  return 1 + magnitude(Math.max(-levels[0], levels.at(-1))) - magnitude(levels[1] - levels[0]);
}

function addChart(metric) {
  const select = make("select", {"aria-label": "metric"}), svg = draw("svg", {height: PLOT_HEIGHT + 18, tabindex: 0, role: "img"});
  const box = make("div", "chart card", make("header", {}, select, make("span", "value quiet")), make("div", "more quiet"), svg);
  const chart = {box, initial: metric, metric};
  const point = rollout => { pointedRollout = rollout; charts.forEach(showValues); };
  select.onchange = () => { chart.metric = select.value; showCurves(); };
  svg.onpointermove = svg.onpointerdown = event => point(chart.rolloutAt(event.clientX - svg.getBoundingClientRect().left));
  svg.onpointerleave = event => { if (event.pointerType == "mouse") point(null); };
  svg.onblur = () => point(null);
  svg.onkeydown = event => {
    const {points} = chart.series[0], change = {ArrowLeft: -1, ArrowRight: 1}[event.key];
    if (change) point(points[points.indexOf(nearest(points)) + change]?.[0] ?? pointedRollout);
  };
  charts.push(chart);
  id("charts").append(box);
}

function showCurves() {
  const {count, first, unreadable} = feed.broken_rows;
  say("broken-rows", unreadable ? `metrics.jsonl cannot be read, so the curves are incomplete: ${unreadable}` : count
    ? `The curves lack ${plural(count, "damaged line")} of metrics.jsonl: ${first.join(", ")}${count > first.length ? ", …" : "."}` : "");
  const rows = rolloutRows(), known = [...new Set([...metricsIn(rows), ...metricsIn(evaluationRows()), ...scores.keys()])];
  const order = Object.keys(TITLES);
  order.splice(1, 0, ...[...scores.keys()].slice(0, HEADLINE_DATASETS));
  id("about-curves").hidden = !known.length && id("broken-rows").hidden;
  id("failure-key").hidden = !allFailures().length;
  const due = order.filter(name => known.includes(name) && name != "eval/reward");  // The reward's chart has that one.
  for (const metric of due.slice(0, CHARTS)) if (!charts.some(({initial}) => initial == metric)) addChart(metric);
  for (const {box, initial, metric} of charts) {
    box.hidden = initial == metric && due.indexOf(initial) >= CHARTS;  // Metrics that came later have displaced it.
    box.style.order = order.indexOf(initial);
    const select = box.querySelector("select"), names = [...new Set([...known, metric])];
    update(select, names.map(name => make("option", {value: name, "data-key": name}, TITLES[name] ?? name)));
    if (select.value != metric) select.value = metric;
  }
  const shown = charts.filter(({box}) => !box.hidden), widths = shown.map(({box}) => box.querySelector("svg").clientWidth);
  shown.forEach((chart, i) => showChart(chart, rows, widths[i]));
}

function showChart(chart, rows, width) {
  const {metric} = chart, series = seriesOf(metric, rows);
  const all = series.flatMap(({points}) => points), [begin, end] = extent(all.map(([rollout]) => rollout));
  const levels = levelsOf(metric, all.map(([, value]) => value)), low = levels[0], high = levels.at(-1);
  const digits = Math.max(3, digitsFor(levels) + 1), labels = levels.map(level => number(level, digits));
  const left = Math.max(30, 8 + 6.5 * Math.max(...labels.map(label => label.length)));
  const x = rollout => +(left + (rollout - begin) / (end - begin) * (width - left - 6)).toFixed(1);
  const y = value => +(8 + (high - value) / (high - low) * (PLOT_HEIGHT - 16)).toFixed(1);
  const rolloutAt = pixel => begin + (pixel - left) / (width - left - 6) * (end - begin);
  const isShown = rollout => rollout >= Math.max(0, begin) && rollout <= end;
  // A replayed rollout has generated nothing, so it leaves a gap in the speed.
  const isJoined = (points, i) => i > 0 && i < points.length && (metric != "tokens_per_s" || points[i][0] - points[i - 1][0] == 1);
  Object.assign(chart, {series, digits, x, y, rolloutAt});
  chart.box.querySelector("svg").setAttribute("aria-label", `${TITLES[metric] ?? metric} by rollout`);
  update(chart.box.querySelector("svg"), [
    ...levels.map(level => draw("line", {class: "grid", x1: left, x2: width, y1: y(level), y2: y(level)})),
    ...levels.map((level, i) => draw("text", {class: "level", x: left - 6, y: y(level) + 4, "text-anchor": "end"}, labels[i])),
    ...ticks(begin, end, true).filter(isShown).map(tick => draw("text", {x: x(tick), y: PLOT_HEIGHT + 14, "text-anchor": "middle"}, tick)),
    ...[...new Set(allFailures().map(({rollout}) => rollout))].filter(isShown).map(rollout =>
      draw("line", {class: "failure", x1: x(rollout), x2: x(rollout), y1: PLOT_HEIGHT - 8, y2: PLOT_HEIGHT})),
    ...series.filter(({points}) => points.length).flatMap(({kind, points}) => [
      draw("path", {class: kind, d: points.map(([a, b], i) => `${isJoined(points, i) ? "L" : "M"}${x(a)},${y(b)}`).join("")}),
      ...points.filter((_, i) => kind == "held-out" && points.length < 40 || !isJoined(points, i) && !isJoined(points, i + 1))
        .map(([a, b]) => draw("circle", {class: kind, cx: x(a), cy: y(b), r: 2.5}))]),
    draw("g", {class: "pointer", "data-key": "pointer"})]);
  showValues(chart);
}

// Return the point that is nearest to the pointer, or the last one.
const nearest = points => pointedRollout == null ? points.at(-1)
  : points.reduce((a, b) => Math.abs(b[0] - pointedRollout) < Math.abs(a[0] - pointedRollout) ? b : a, points[0]);
const placeOf = rollout => Number.isInteger(rollout) ? `rollout ${rollout}` : `before rollout ${rollout + 0.5}`;

function showValues({box, metric, series, digits, x, y}) {
  if (box.hidden) return;
  const [main, ...others] = series.map(one => ({...one, at: nearest(one.points)}));
  const value = ({at}) => make("b", {}, number(at?.[1], digits));
  update(box.querySelector(".value"), [main.at && `${placeOf(main.at[0])}: `, value(main)]);
  update(box.querySelector(".more"), [renamed.has(metric) && make("span", {}, "of the trained samples"), ...others.map(one =>
    swatch(one.kind, one.name, one.at[0] == main.at?.[0] ? ": " : `, ${placeOf(one.at[0])}: `, value(one)))]);
  const marked = pointedRollout == null ? [] : [main, ...others].filter(({at}) => at);
  update(box.querySelector(".pointer"), [
    ...marked.slice(0, 1).map(({at}) => draw("line", {class: "at", x1: x(at[0]), x2: x(at[0]), y1: 0, y2: PLOT_HEIGHT})),
    ...marked.map(({kind, at}) => draw("circle", {class: kind, cx: x(at[0]), cy: y(at[1]), r: 4}))]);
}
