// The table of where the time goes, which sums the account over the time that the timeline shows.
"use strict";

// These are in the order of drawing.
const PHASE_NAMES = {start: "start", warm_up: "warm-up", generate: "generation with tools and rewards",
  rollout: "rollout function", evaluate: "evaluation", train: "training", save: "saves", update: "weight updates", offload: "offloads"};
const phaseNames = () => ({...PHASE_NAMES, ...feed.account.parts, other: "other"});

// Return the rows between two times as {kinds, all, lost}, and the seconds of each phase that goodput leaves out.
// Lost work stays in the row of its phase. The other losses have their own rows.
function spent(begin, end) {
  const rows = new Map(), uncounted = new Map(), order = Object.keys(phaseNames());
  for (const interval of intervalsWithin(begin, end)) {
    const {from, to, phases, loss} = interval, length = Math.min(to, end) - Math.max(from, begin);
    const kinds = loss && loss != "undone" ? [loss] : phases, key = kinds.join(" ");
    if (!loss && isUncounted(interval)) { uncounted.set(key, (uncounted.get(key) ?? 0) + length); continue; }
    const row = rows.get(key) ?? rows.set(key, {kinds, all: 0, lost: 0}).get(key);
    row.all += length;
    if (loss) row.lost += length;
  }
  const rank = ({kinds}) => order.indexOf(kinds[0]) + kinds.length / 10;
  return {rows: [...rows.values()].filter(({all}) => all >= 0.001).sort((a, b) => rank(a) - rank(b)), uncounted};
}

// Return the seconds by which failures have slowed the rollouts between two times. They are part of the usual phases.
function slowdown(begin, end) {
  const slowing = new Set(feed.account.costs.filter(([, parts]) => parts.slowdown).map(([cause]) => cause));
  return Math.max(0, sum(spansWithin(begin, end).flatMap(({from, to, slowdown}) => slowdown.filter(([cause]) => slowing.has(cause))
    .map(([, seconds]) => seconds * (Math.min(end, to) - Math.max(begin, from)) / (to - from)))));
}

function describeLosses(lost, slower) {
  const elsewhere = feed.account.lost_s - lost - slower;
  return (lost + slower > 0.001 ? `Failures cost ${seconds(lost + slower)} of this time`
    + (slower > 0.001 ? `, including ${seconds(slower)} by which they slowed the usual phases. ` : ". ") : "")
    + (elsewhere > 0.01 ? `Failures cost ${seconds(feed.account.lost_s)} in the whole run.` : "");
}

// A rollout's time runs from the last commit before it to its own. Of a live run, only whole rollouts count.
function showShares(begin, end) {
  const ends = run.ends.filter(({rollout, time, isUndone}) => time > begin && time <= end && !isUndone
    && (!isUnderWay() || rollout < feed.state.rollouts));
  if (isUnderWay() && !run.interruptions.length && ends.length) end = ends.at(-1).time;
  const {rows, uncounted} = spent(begin, end), total = sum(rows.map(({all}) => all)), lost = sum(rows.map(row => row.lost));
  id("about-shares").hidden = !total;
  say("shares-of", ends.length > 1 ? `rollouts ${ends[0].rollout} to ${ends.at(-1).rollout}, ${seconds(total / ends.length)} each`
    : `${ends.length ? `rollout ${ends[0].rollout}` : "no whole rollout"}, ${seconds(total)}`);
  const name = ([kind, beside]) => beside ? `${phaseNames()[kind]} beside ${BAR_NAMES[beside]}` : phaseNames()[kind];
  const gauge = (kind, length) => make("i", {class: kind, style: `width: ${(100 * length / total).toFixed(3)}%`});
  const row = ({kinds, all, lost: ofRow}) => make("tr", {"data-key": kinds.join(" ")}, make("td", {}, swatch(kinds[0], name(kinds))),
    ...[percent(all / total), ends.length ? seconds(all / ends.length) : NONE, seconds(all)].map(text => make("td", {}, text)),
    lost ? make("td", ofRow ? "bad" : "quiet", ofRow ? seconds(ofRow) : NONE) : null,
    make("td", "gauge", kinds[0] in feed.account.parts ? gauge(kinds[0], all) : [gauge(kinds[0], all - ofRow), gauge("undone", ofRow)]));
  const titles = ["phase", "share", "per rollout", "in all", ...lost ? ["lost"] : []];
  update(id("shares"), [make("tr", {}, titles.map(title => make("th", {}, title))), ...rows.map(row)]);
  say("lost-in-rollouts", describeLosses(lost, slowdown(begin, end)));
  const left = [...uncounted].filter(([, length]) => length >= 0.001).map(([kind, length]) => `${PHASE_NAMES[kind] ?? kind} ${seconds(length)}`);
  say("uncounted", left.length ? `Not counted here or for goodput: ${left.join(", ")}` : "");
}
