// The head of the page: the run's state, the audit's verdict, the main figures, and whether all of it is up to date.
"use strict";

const STATE_MOODS = {starting: "warn", running: "good", finished: "good", stopped: "warn", failed: "bad", silent: "bad", unknown: "bad"};
const stateMood = () => stateName() == "silent" && feed.state.is_alive ? "warn" : STATE_MOODS[stateName()] ?? "quiet";
const ago = time => seconds(Math.max(0, Math.round(feed.now - time)));
const when = time => `${clock(time)}, ${ago(time)} ago`;

// A script that returns early logs nothing about what it has saved.
const whatIsLeft = s => s.name == "stopped" && s.saved == null && !s.unsaved ? "" : remains(feed.account.unsaved, s.unsaved);

// The headline and the further sentences for each state.
const describeState = {
  starting: s => s.cause ? [`Restarting since ${when(s.since)}`, why(s), whatIsLeft(s)]
    : [`Starting since ${when(s.since)}`, "The cells are loading, and nothing has been generated or trained in this launch."],
  running: s => [`Running since ${when(s.since)}`,
    s.generating_since ? `It has been generating for ${ago(s.generating_since)}.` : `Its last event was ${ago(run.last)} ago.`],
  finished: s => [`Finished at ${when(s.since)}`, `It has trained ${plural(s.rollouts, "rollout")}.`],
  stopped: s => [`Stopped at ${when(s.since)}`, why(s), whatIsLeft(s)],
  failed: s => [`Failed at ${when(s.since)}`, why(s), whatIsLeft(s)],
  silent: s => [`Silent since ${when(s.since)}`,
    s.cause ? `It was about to restart, but no launch has followed. The cause was: ${why(s)}`
    : s.is_alive ? "The driver is alive, but has logged nothing for unusually long. The run may hang."
    : s.is_alive === false ? "The driver's heartbeat has stopped, and it has logged no end. It was killed, or has lost its node or this disk."
    : "The run has logged no end. It may have been killed, or it may hang.",
    s.cause || s.is_alive === false ? whatIsLeft(s) : whatIsLeft(s) && `If it has ended: ${whatIsLeft(s)}`],
  unknown: () => ["The state is unknown", "The event log cannot be read to its end."],
};

function showVerdict(name, mood, [headline, ...details] = []) {
  Object.assign(id(name), {hidden: !headline, className: `verdict ${mood}`});
  update(id(name), [make("b", {}, headline), ...details.filter(Boolean).map(part => part instanceof Node ? part : make("p", {}, part))]);
}

// Whether the audit has yet to reach the end of what the page shows.
const isAuditBehind = () => Boolean(feed.state) && !feed.audit?.error && (feed.audit?.events ?? 0) < feed.count;

function showAudit() {
  const {audit} = feed;
  if (!feed.state) return showVerdict("audit", "quiet");
  if (audit?.error) return showVerdict("audit", "bad", ["The audit cannot go on", audit.error]);
  if (!audit || !audit.problems && isAuditBehind() && !isUnderWay())
    return showVerdict("audit", "quiet", ["Auditing …", "The verdict appears once the whole log has been checked."]);
  const counts = `${plural(audit.samples, "sample")} in ${plural(audit.steps, "step")}`
    + (audit.skipped ? `, of which ${number(audit.skipped)} samples were omitted` : "");
  const notes = audit.notes.map(note => `${note[0].toUpperCase()}${note.slice(1)}.`);
  if (!audit.problems) return showVerdict("audit", "good", [stateName() == "finished" ? "The audit is clean" : "The audit is clean so far",
    `It has checked ${counts}, and none was trained twice or passed over.`, ...notes]);
  showVerdict("audit", "bad", [`The audit has found ${plural(audit.problems, "problem")}`,
    make("ul", {}, audit.first_problems.map(problem => make("li", {}, problem))),
    `It has checked ${counts}. The command "megatron-rollout audit" lists all problems.`, ...notes]);
}

function describeSaving(row) {
  const ratio = row["lean/saved_ratio"];
  return seconds(row["lean/saved_time"]) + (ratio == null ? "" : `, ${(1 + ratio).toFixed(2)} times as fast`);
}

// Return the last value of a curve, with its rollout.
const dated = points => points.length ? make("span", {}, number(points.at(-1)[1]), " ", make("small", "quiet", placeOf(points.at(-1)[0]))) : null;
const heldOutRewards = () => scores.size ? [...scores.keys()].slice(0, HEADLINE_DATASETS)
  .map(name => [`held-out reward on ${name.slice("eval/".length)}`, dated(seriesOf(name)[0].points)])
  : [["held-out reward", dated(pointsOf(evaluationRows(), "eval/reward", -0.5))]];

function showFacts() {
  const rows = rolloutRows(), latest = name => rows.findLast(row => Number.isFinite(row[name]));
  const isLive = isUnderWay() && !run.hasEnded, speed = run.tokensPerSecond ?? latest("tokens_per_s")?.tokens_per_s;
  const ready = side => {
    const states = [...cells.values()].filter(one => one.side == side).map(stateOf).filter(state => state != "ended");
    return isLive && states.length ? `${states.filter(state => state == "ready").length} of ${states.length}` : null;
  };
  // One version of Miles reports the deaths of its servers only in the metrics.
  const deaths = Math.max(feed.health["perf/cell_deaths"], latest("perf/cell_deaths")?.["perf/cell_deaths"] ?? 0);
  const saving = latest("lean/saved_time");
  const facts = {
    "rollouts trained": feed.state?.rollouts,
    "reward": dated(pointsOf(rows, "rollout/reward")),
    ...Object.fromEntries(heldOutRewards()),
    [run.inFramework ? "kept tokens/s" : "tokens/s"]: speed ? Math.round(speed) : null,
    "tokens per step with drafts": run.tokensPerStep,
    "saved by lean steps": saving && describeSaving(saving),
    ...feed.state && {
      "goodput": feed.account.elapsed_s ? percent(feed.account.goodput) : null,
      "deaths": deaths && failures.length ? make("button", {class: "link", title: "Show the latest failure"}, number(deaths)) : deaths,
      "redone steps": feed.health["perf/redone_steps"],
      "trainer cells ready": ready("trainer"), "critics ready": ready("critic"), "servers ready": ready("rollout"),
      "cells training": isLive ? run.members : null,
      "weight version": run.version,
      "time": seconds(elapsed(present())),
      "paused": account.pauses.length ? seconds(sum(account.pauses.map(({from, to}) => to - from))) : null,
    },
  };
  update(id("facts"), Object.entries(facts).filter(([, value]) => value != null).map(([name, value]) =>
    make("div", {"data-key": name}, make("dt", {}, name), make("dd", {}, value instanceof Node ? value : number(value)))));
}
id("facts").onclick = ({target}) => { if (target.matches("button")) chooseFailure(failures.at(-1)); };

// Show the state in the bar that stays in view, and in the browser's tab. `outage` says why the data is out of date.
function showState(outage) {
  let name = stateName() ?? (metrics.length || evaluations.length ? "no event log" : "nothing written yet");
  let mood = stateMood();
  if (name == "starting" && feed.state.cause) name = "restarting";
  if (feed.audit?.problems) [name, mood] = [`${name}, audit failed`, "bad"];
  else if (name == "finished" && (isAuditBehind() || feed.audit.error)) mood = "quiet";
  if (outage) [name, mood] = [feed.now ? `last seen: ${name}` : "no data", "quiet"];
  document.body.classList.toggle("stale", Boolean(outage));
  const covered = () => id("top").getBoundingClientRect().bottom - document.querySelector("main").getBoundingClientRect().top;
  const before = covered();
  say("stale", outage);
  say("state", name);
  id("state").className = `pill ${mood}`;
  if (covered() - before >= 1) scrollBy(0, before - covered());  // The browser would let a taller header cover what was in view.
  document.title = `${outage ? "out of date" : name} · ${feed.directory || "Run"}`;
  const dot = `<circle cx="8" cy="8" r="7" fill="${getComputedStyle(id("state")).color}"/>`;
  const icon = `data:image/svg+xml,${encodeURIComponent(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16">${dot}</svg>`)}`;
  if (id("icon").href != icon) id("icon").href = icon;
}

function showHead() {
  say("name", feed.directory || "Run");
  say("about", [run.model, run.name && `run ${run.name}`].filter(Boolean).join(" · "));
  say("problem", feed.problem && `Later events are missing, so the figures, failures and cells end early: ${feed.problem}`);
  showVerdict("status", stateMood(), describeState[stateName()]?.(feed.state)
    ?? ["This directory has no events", "Without events.jsonl, the run's state, cells and failures are unknown."]);
  showAudit();
  showFacts();
}
