// The table of where the time goes, over the whole rollouts that the timeline shows.
"use strict";

// These are in the order of drawing, so an offload lies on top of the phase that it is a part of.
const PHASE_NAMES = {start: "start", warm_up: "warm-up", generate: "generation with tools and rewards",
  rollout: "rollout function", evaluate: "evaluation", train: "training", save: "saves", update: "weight updates", offload: "offloads"};
const phaseNames = () => ({...PHASE_NAMES, ...feed.account.parts});
// The time of an offload does not count for these phases.
const AROUND_OFFLOADS = ["start", "train", "save", "update"];

// Return the seconds that each kind of phase has taken between two times, those without any as `other`, and their `total`.
// What a failure has cost counts for nothing else, and the pause after a stop does not count at all.
function spent(begin, end) {
  const within = time => Math.min(end, Math.max(begin, time)), open = {}, sums = {other: 0};
  const pauses = run.pauses.map(pause => ({...pause, kind: "stopped"})), stalls = losses().filter(({kind}) => kind != "slowdown");
  const edges = [...openings().filter(({kind}) => kind != "restart"), ...run.phases, ...pauses, ...stalls]
    .filter(({from, to}) => to > begin && from < end)
    .flatMap(({kind, from, to}) => [[within(from), kind, 1], [within(to), kind, -1]]).sort((a, b) => a[0] - b[0]);
  let before = begin, total = 0;
  for (const [time, kind, change] of [...edges, [end, "other", 0]]) {
    const active = Object.keys(open).filter(name => open[name] > 0 && !(open.offload && AROUND_OFFLOADS.includes(name)));
    const lost = active.find(name => name in feed.account.parts);
    if (time > before && (lost || !open.stopped)) {
      for (const name of lost ? [lost] : active.length ? active : ["other"]) sums[name] = (sums[name] ?? 0) + time - before;
      total += time - before;
    }
    open[kind] = (open[kind] ?? 0) + change;
    before = time;
  }
  return {sums, total};
}

// Return what failures have cost between two times. Only a slowdown has no row, because it lengthens the other phases.
function describeLosses(begin, end) {
  const within = list => sum(list.map(({from, to, seconds}) => seconds * Math.max(0, Math.min(end, to) - Math.max(begin, from)) / (to - from)));
  const all = within(losses()), slower = within(losses().filter(({kind}) => kind == "slowdown"));
  return all ? `Failures cost ${seconds(all)} of this time`
    + (slower ? `, including ${seconds(slower)} by which they slowed the usual phases.` : ".") : "";
}

// A rollout's time runs from the last commit before it to its own.
function showShares(begin, end) {
  const from = Math.max(begin, feed.timeline_from, run.timed), to = Math.min(end, run.trained);  // A phase is logged at its end.
  const ends = run.ends.filter(({time}) => time >= from && time <= to), rollouts = ends.slice(1).filter(({isUndone}) => !isUndone);
  id("about-shares").hidden = run.ends.length < 2;
  id("shares").parentNode.hidden = !rollouts.length;
  if (!rollouts.length) return say("shares-of", run.timed ? "No whole rollout with its phases is in view." : "This run has logged no phases.");
  const {sums, total} = spent(ends[0].time, ends.at(-1).time);
  const overlaps = sum(Object.values(sums)) > 1.01 * total;
  say("shares-of", (rollouts.length > 1 ? `rollouts ${rollouts[0].rollout} to ${rollouts.at(-1).rollout}, ${seconds(total / rollouts.length)} each`
    : `rollout ${rollouts[0].rollout}, ${seconds(total)}`) + (overlaps ? "; phases overlap, so the shares exceed 100%" : ""));
  const row = ([kind, name]) => make("tr", {"data-key": kind}, make("td", {}, swatch(kind, name)),
    ...[percent(sums[kind] / total), seconds(sums[kind] / rollouts.length), seconds(sums[kind])].map(text => make("td", {}, text)),
    make("td", "gauge", make("i", {class: kind, style: `width: ${percent(sums[kind] / total)}`})));
  update(id("shares"), [make("tr", {}, ["phase", "share", "per rollout", "in all"].map(name => make("th", {}, name))),
    ...Object.entries({...phaseNames(), other: "other"}).filter(([kind]) => kind in sums).map(row)]);
  say("lost-in-rollouts", describeLosses(ends[0].time, ends.at(-1).time));
  const earlier = openings().filter(({from, to}) => from >= begin && to > from && to <= ends[0].time);
  say("before-rollouts", earlier.length ? `Before these rollouts: ${earlier.map(({kind, from, to}) => `${BAR_NAMES[kind]} ${seconds(to - from)}`).join(", ")}` : "");
}
