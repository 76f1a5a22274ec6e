// The table of where the time goes, over the whole rollouts that the timeline shows.
"use strict";

// These are in the order of drawing, so an offload lies on top of the phase that it is a part of.
const PHASE_NAMES = {start: "start", restart: "restart", warm_up: "warm-up", generate: "generation with tools and rewards",
  rollout: "rollout function", evaluate: "evaluation", train: "training", save: "saves", update: "weight updates",
  discarded: "discarded attempts", wait: "waiting for replacements", offload: "offloads"};
// The time of each of these phases does not count for those that it lies within.
const OUTER_PHASES = Object.entries({discarded: ["train"], wait: ["train", "update"],
  offload: ["start", "restart", "train", "save", "update", "discarded", "wait"]});

// Return the seconds that each kind of phase has taken between two times, and those without any as `other`.
function spent(begin, end) {
  const within = time => elapsed(Math.min(end, Math.max(begin, time))), open = {}, sums = {other: 0};
  const isCovered = name => OUTER_PHASES.some(([inner, outer]) => open[inner] && outer.includes(name));
  const edges = [...openings(), ...run.phases].filter(({from, to}) => to > begin && from < end)
    .flatMap(({kind, from, to}) => [[within(from), kind, 1], [within(to), kind, -1]]).sort((a, b) => a[0] - b[0]);
  let before = within(begin);
  for (const [time, kind, change] of [...edges, [within(end), "other", 0]]) {
    const active = Object.keys(open).filter(name => open[name] > 0 && !isCovered(name));
    if (time > before) for (const name of active.length ? active : ["other"]) sums[name] = (sums[name] ?? 0) + time - before;
    open[kind] = (open[kind] ?? 0) + change;
    before = time;
  }
  return sums;
}

// A rollout's time runs from the last commit before it to its own.
function showShares(begin, end) {
  const from = Math.max(begin, feed.timeline_from, run.timed), to = Math.min(end, run.trained);  // A phase is logged at its end.
  const ends = run.ends.filter(({time}) => time >= from && time <= to), rollouts = ends.slice(1).filter(({isUndone}) => !isUndone);
  id("about-shares").hidden = run.ends.length < 2;
  id("shares").parentNode.hidden = !rollouts.length;
  if (!rollouts.length) return say("shares-of", run.timed ? "No whole rollout with its phases is in view." : "This run has logged no phases.");
  const sums = spent(ends[0].time, ends.at(-1).time), total = elapsed(ends.at(-1).time) - elapsed(ends[0].time);
  const overlaps = Object.values(sums).reduce((a, b) => a + b) > 1.01 * total;
  say("shares-of", (rollouts.length > 1 ? `rollouts ${rollouts[0].rollout} to ${rollouts.at(-1).rollout}, ${seconds(total / rollouts.length)} each`
    : `rollout ${rollouts[0].rollout}, ${seconds(total)}`) + (overlaps ? "; phases overlap, so the shares exceed 100%" : ""));
  const row = ([kind, name]) => make("tr", {"data-key": kind}, make("td", {}, swatch(kind, name)),
    ...[percent(sums[kind] / total), seconds(sums[kind] / rollouts.length), seconds(sums[kind])].map(text => make("td", {}, text)),
    make("td", "gauge", make("i", {class: kind, style: `width: ${percent(sums[kind] / total)}`})));
  update(id("shares"), [make("tr", {}, ["phase", "share", "per rollout", "in all"].map(name => make("th", {}, name))),
    ...Object.entries({...PHASE_NAMES, other: "other"}).filter(([kind]) => kind in sums).map(row)]);
  const earlier = openings().filter(({from, to}) => from >= begin && to > from && to <= ends[0].time);
  say("before-rollouts", earlier.length ? `Before these rollouts: ${earlier.map(({kind, from, to}) => `${PHASE_NAMES[kind]} ${seconds(to - from)}`).join(", ")}` : "");
}
