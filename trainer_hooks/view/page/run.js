// Follow the events, and keep what the timeline, the failures and the curves need. The run's state comes from the server.
"use strict";

// The latest reply of the server, as `Feed.since` in feed.py describes it.
let feed = {};
const run = {
  ends: [],  // {rollout, time, isUndone}: the last commit of each rollout
  generations: [],  // Those of slime and Miles, which are logged once for all servers. While one goes on, its `to` is Infinity.
  stepping: new Map(),  // The open attempt of each role
  attempts: [],  // The committed attempts, which a rollback may still discard
  interruptions: [],  // The failures since the last commit
};
const cells = new Map();
// {e, time, rollout, back}: `back` is the time of the recovery. An incident is listed as a failure only if it has cost time.
const failures = [], incidents = [];
// The values of each rollout that the events give, and each evaluation dataset's mean reward by the rollout that it follows.
const logged = new Map(), scores = new Map();

// The state of a log that cannot be read to its end is unknown.
const stateName = () => feed.problem ? "unknown" : feed.state?.name;
const isUnderWay = () => ["starting", "running"].includes(stateName());
const isKilled = () => !feed.problem && feed.state?.is_alive === false;
const present = () => Math.max(run.last, account.end, isUnderWay() ? feed.now : 0);
// Return the seconds that the run had been going at a time, without the pauses between its launches.
const elapsed = time => account.pauses.reduce((sum, {from, to}) => sum - Math.max(0, Math.min(time, to) - from), time - run.since);

const nameOf = (side, index) => side == "rollout" ? `server ${index}` : `${side} cell ${index}`;
function cell(side, index) {
  const name = nameOf(side, index);
  if (!cells.has(name)) cells.set(name, {name, side, index, states: [], bars: [], outages: [], restarts: 0});
  return cells.get(name);
}
const trains = e => e.role == "critic" ? "critic" : "trainer";
const whose = e => cell(e.side == "rollout" ? "rollout" : trains(e), e.cell);
function becomes(one, state, e) {
  if (one.states.at(-1)?.state != state) one.states.push({state, from: e.time, e});
  if (state == "ready") for (const failure of one.outages.splice(0)) failure.back = e.time;
}
// Return a cell's state. Only a launch that goes on has cells that are ready or starting.
function stateOf(one) {
  const own = one.states.at(-1)?.state ?? "starting";
  if (stateName() == "unknown") return "unknown";
  if (isUnderWay()) return run.hasEnded ? "restarting" : own;
  return ["dead", "given up"].includes(own) ? own : stateName() == "silent" ? "unknown" : "ended";
}

function fail(e, time = e.time) {
  const failure = {e, time, rollout: run.present ?? 0};
  failures.push(failure);
  run.interruptions.push(failure);
  return failure;
}
const noteIncident = e => incidents.push({e, time: e.time, rollout: run.present ?? 0});
const loggedRow = ({rollout_id}) => logged.get(rollout_id) ?? logged.set(rollout_id, {rollout_id}).get(rollout_id);
const unfinished = () => run.generations.filter(({to}) => to == Infinity);
const generation = (e, from, to) => ({kind: e.evaluation ? "evaluate" : "generate", from, to, e});
const rolloutPhase = () => run.inBackground ? "rollout" : "generate";

function endLaunch(time) {
  for (const work of unfinished()) work.to = time;
  for (const role of run.stepping.keys()) endAttempt(role, time, true);
  for (const one of cells.values()) becomes(one, "ended", {time});
}

// An attempt at a step has a bar for each of its cells. A bar's `to` is Infinity until its cell finishes or dies, or the attempt ends.
const barOf = e => run.stepping.get(e.role ?? "actor")?.bars.get(e.cell);
function endBar(bar, time) { if (bar) bar.to = Math.min(bar.to, time); }
function endAttempt(role, time, isDiscarded) {
  const attempt = run.stepping.get(role);
  run.stepping.delete(role);
  if (!attempt) return;
  attempt.to = time;
  for (const bar of attempt.bars.values()) endBar(bar, time);
  if (isDiscarded) discard(attempt); else run.attempts.push(attempt);
}
function discard({bars}) { for (const bar of bars.values()) bar.kind = "discarded"; }

const see = {
  run_started(e) {
    if (run.last) {
      endLaunch(run.last);
      e.followsKill = !run.hasEnded;
      if (e.followsKill) fail(e, run.last);
    }
    for (const failure of failures) if (failure.e.kind != "cell_dead") failure.back ??= e.time;
    e.followsFailure = run.interruptions.length > 0;
    Object.assign(run, {name: e.run, model: e.model ?? run.model, since: run.since ?? e.time, hasEnded: false, refitted: e.time,
      inFramework: e.generates === false, unhealed: e.votes === false ? e.trainer_cells : 0, members: null});
    for (let i = 0; i < e.trainer_cells; i++) becomes(cell("trainer", i), "starting", e);
    for (let i = 0; i < e.rollout_cells && !run.inFramework; i++) becomes(cell("rollout", i), "starting", e);
  },
  launch_ended(e) {
    endLaunch(e.time);
    if ((e.outcome != "stopped" && !e.planned) || e.unsaved) fail(e);
    run.hasEnded = true;
  },
  run_finished(e) {
    endLaunch(e.time);
    Object.assign(run, {hasEnded: true, interruptions: []});
  },
  // Where the framework itself takes the steps, no heal announces a cell.
  loaded(e) { for (let i = 0; i < run.unhealed; i++) becomes(cell(trains(e), i), "ready", e); },
  generated(e) { cell("rollout", e.cell).bars.push({kind: "generate", from: run.refitted, to: e.time, e}); },
  generation_began(e) {
    for (let i = 0; i < e.servers; i++) {  // An update through the disk logs no refit.
      const one = cell("rollout", i);
      if (["starting", "ended", undefined].includes(one.states.at(-1)?.state)) becomes(one, "ready", e);
    }
    run.generations.push(generation(e, e.time, Infinity));
  },
  generation_ended(e) {
    const begun = unfinished().find(work => work.e.rollout_id == e.rollout_id && work.e.evaluation == e.evaluation);
    const to = begun ? e.time : Math.min(e.at, e.time), work = generation(e, begun?.from ?? to - e.seconds, to);
    if (begun) Object.assign(begun, work); else run.generations.push(work);
    if (!e.evaluation) run.inBackground = e.in_background;
    for (const [dataset, score] of Object.entries(e.scores ?? {}))
      scores.set(`eval/${dataset}`, (scores.get(`eval/${dataset}`) ?? new Map()).set(e.rollouts_before ? e.rollouts_before - 1 : e.rollout_id - 0.5, score));
    if (e.evaluation) return;
    // A call that takes its samples from a queue says nothing about the servers' speed.
    run.tokensPerSecond = e.in_background ? null : e.tokens / e.seconds;
    Object.assign(loggedRow(e), e.in_background ? {"seconds/rollout_function": e.seconds}
      : {"seconds/generate": e.seconds, kept_tokens_per_s: run.tokensPerSecond});
    loggedRow(e).tokens_per_step = run.tokensPerStep = e.tokens_per_step;
  },
  accepted(e) {
    run.rollout = run.present = e.rollout_id;
    const {samples, reward, response_length: length} = e;
    Object.assign(loggedRow(e), {samples, "rollout/reward": reward, "rollout/response_length": length});
  },
  quorum(e) { if (e.role != "critic") run.members = e.members.length; },
  attempt(e) {
    endAttempt(e.role, e.time, false);  // A rollout's next step begins before the commit of the previous one is logged.
    const kind = e.rollout_id < 0 ? "warm_up" : "train";
    const bars = new Map(e.cells.map(index => [index, {kind, from: e.time, to: Infinity, e}]));
    for (const [index, bar] of bars) cell(trains(e), index).bars.push(bar);
    run.stepping.set(e.role, {e, bars});
  },
  decision(e) { endAttempt(e.role, e.time, true); noteIncident(e); },  // The server sends only the decisions to discard.
  trained(e) {
    const bar = barOf(e);
    if (bar?.e.attempt != e.attempt) return;
    endBar(bar, e.time);
    bar.e = e;
  },
  committed(e) {
    if ((run.stepping.get(e.role)?.e.step_index ?? 0) <= e.step_index) endAttempt(e.role, e.time, false);
    run.interruptions = [];
    if (e.rollout_id < 0) return;
    if (run.ends.at(-1)?.rollout == e.rollout_id && !run.ends.at(-1).isUndone) run.ends.pop();
    run.ends.push({rollout: e.rollout_id, time: e.time});
    if (e.role == "critic") return;
    const before = logged.get(e.rollout_id - 1)?.end, end = elapsed(e.time);
    Object.assign(loggedRow(e), e.health, {"train/loss": e.loss, end, "seconds/total": end - before});
  },
  refit(e) {
    const from = e.time - (e.seconds ?? 0), to = cell("rollout", e.rollout_cell), by = cell("trainer", e.trainer_cell);
    for (const one of [to, by]) one.bars.push({kind: e.ok ? "update" : "failed", from, to: e.time, e});
    if (!e.ok) return void noteIncident(e);
    Object.assign(to, {version: e.version, pair: by.name});
    e.isReturn = to.outages.length > 0;
    becomes(to, "ready", e);
    Object.assign(run, {refitted: e.time, version: e.version, present: (run.rollout ?? -1) + 1});
  },
  heal(e) {
    const one = cell(trains(e), e.cell), bar = {kind: "heal", from: e.time - (e.seconds ?? 0), to: e.time, e};
    if (e.source != null) for (const side of [one, cell(trains(e), e.source)]) side.bars.push(bar);
    becomes(one, "ready", e);
  },
  cell_dead(e) {
    if (e.side != "rollout") endBar(barOf(e), e.time);
    becomes(whose(e), "dead", e);
    whose(e).outages.push(fail(e));
  },
  manager_dead: fail,
  cell_restarted(e) {
    whose(e).restarts++;
    e.isReturn = run.inFramework && e.side == "rollout";
    becomes(whose(e), e.isReturn ? "ready" : "starting", e);
  },
  restored(e) {
    const kept = Math.max(-1, ...Object.values(e.steps).map(step => step?.[0] ?? -1));
    for (const end of run.ends) end.isUndone ||= end.rollout > kept;
    noteIncident(e);
    for (const rollout of e.lost_rollouts) logged.delete(rollout);
    for (const points of scores.values()) for (const rollout of points.keys()) if (rollout > kept + 0.5) points.delete(rollout);
    for (const role of run.stepping.keys()) endAttempt(role, run.last, true);
    for (const attempt of run.attempts.splice(0)) {
      const [rollout, index] = e.steps[attempt.e.role] ?? [-1, Infinity];
      const isRolledBack = (attempt.e.rollout_id - rollout || attempt.e.step_index - index) > 0;
      if (isRolledBack) discard(attempt); else run.attempts.push(attempt);
    }
    Object.assign(run, {hasRolledBack: true, rollout: kept, present: kept + 1, version: e.version});
  },
  cell_given_up(e) { becomes(whose(e), "given up", e); },
  cell_suspended(e) { becomes(whose(e), "suspended", e); noteIncident(e); },
  straggler: noteIncident,
  cell_resumed(e) { becomes(whose(e), "starting", e); },
};

function takeEvents(events) {
  for (const e of events) {
    see[e.kind]?.(e);
    run.last = e.time;
    addLine(e);
  }
  for (const spans of [run.attempts, ...[...cells.values()].map(one => one.bars)])
    while (spans[0]?.to < feed.timeline_from) spans.shift();
}
