// The timeline: each cell's state, and what it did when.
"use strict";

const CELL_MOODS = {ready: "good", dead: "bad", "given up": "bad", ended: "quiet", unknown: "quiet"};
const SIDES = ["trainer", "critic", "rollout"];
// The legend has those of these kinds of bars that are in view.
const BAR_NAMES = {start: "start", restart: "restart", starting: "starting or suspended", warm_up: "warm-up", generate: "generation",
  rollout: "rollout function", background: "may generate in the background", evaluate: "evaluation", train: "training",
  update: "weight update", offload: "offload", save: "save", heal: "heal", discarded: "discarded attempt", failed: "failed update",
  wait: "waiting for a replacement", undone: "lost work", dead: "dead"};
const describeTraining = e => `${step(e)}: forward and backward` + (e.samples ? ` on ${plural(e.samples, "sample")}` : "");
const describeWork = {
  evaluate: e => `evaluation at rollout ${e.rollout_id}`,
  generate: e => e.kind == "generated" ? `generated ${plural(e.samples, "sample")} of rollout ${e.rollout_id}`
    : `generation of rollout ${e.rollout_id}` + (e.tokens == null ? "" : `: ${plural(e.tokens, "token")} kept`),
  background: () => "the rollout function may generate at any time",
  discarded: e => `${step(e)}: discarded attempt`,
  train: describeTraining,
  warm_up: describeTraining,
};

// Return the times that the reader has chosen. A failure is shown from one whole rollout before it until one after its end.
function chosenTimes() {
  const rollouts = +id("window").value;
  if (chosenFailure) {
    const {time, back = time} = chosenFailure;
    return [run.ends.filter(end => end.time <= time).at(-2)?.time ?? Math.min(firstWork(), time),
      run.ends.filter(end => end.time >= back)[1]?.time ?? present()];
  }
  return [rollouts && run.ends.length ? run.ends.at(-rollouts - 1)?.time ?? firstWork() : run.since, present()];
}

// Return the functions that place bars between two times.
function scaleOf(begin, end) {
  const left = elapsed(begin), span = Math.max(1, elapsed(end) - left), kinds = new Set();
  const at = time => Math.min(100, Math.max(0, (elapsed(time) - left) / span * 100));
  const bar = (kind, from, to, title) => {
    kinds.add(kind);
    return make("i", {class: kind, title, style: `left: ${+at(from).toFixed(3)}%; width: ${+(at(to) - at(from)).toFixed(3)}%`});
  };
  // Return the spans that are in view. Of those of one kind that end on the same few pixels, only the longest is drawn.
  const visible = spans => {
    const longest = new Map();
    for (const one of spans) {
      if (one.to < begin || one.from >= end) continue;
      const to = Math.min(one.to, present()), key = one.kind + Math.round(4 * at(to)), other = longest.get(key);
      if (!other || to - one.from >= other.to - other.from) longest.set(key, {...one, to});
    }
    return [...longest.values()];
  };
  return {begin, end, at, bar, visible, kinds};
}

// Return the parts of the generations of slime or Miles during which a server was ready.
const whileReady = (server, generations) => server.states.flatMap(({state, from}, i) => state != "ready" ? []
  : generations.map(work => ({...work, from: Math.max(work.from, from), to: Math.min(work.to, server.states[i + 1]?.from ?? Infinity)}))
    .filter(part => part.from < part.to));

function cellBars(one, generations, {bar, visible}, generationSeconds) {
  const outages = one.states.map(({state, from, e}, i) => ({kind: CELL_MOODS[state] == "bad" ? "dead" : "starting", state, from, e,
    to: one.states[i + 1]?.from ?? Infinity})).filter(({state}) => !["ready", "ended"].includes(state));
  // The built-in trainer's generation may have started later than the last weight update, as after an evaluation.
  const began = ({e, from, to}) => e.kind == "generated" ? Math.max(from, to - (generationSeconds.get(e.rollout_id) ?? Infinity)) : from;
  const works = visible(one.side == "rollout" ? [...whileReady(one, generations), ...one.bars] : one.bars);
  return [
    ...visible(outages).map(({kind, state, from, to, e}) => bar(kind, from, to, `${state} for ${seconds(to - from)}: ${tell[e.kind](e)[0]}`)),
    ...works.map(work => ({...work, from: began(work)})).map(({kind, from, to, e}) =>
      bar(kind, from, to, `${clock(to)}: ${describeWork[kind]?.(e) ?? tell[e.kind](e)[0]}, ${seconds(to - from)}`))];
}

// Return the kinds of the bars that show an interval of the account. What it has lost lies on top of its phases.
const barKinds = ({phases, loss}) => loss == "restart" ? [loss] : [...phases, loss].filter(kind => kind in BAR_NAMES);

function phaseBars({begin, end, bar, visible}) {
  // The account ends with the last event, so a generation that is under way continues its last bar.
  const goingOn = unfinished().map(({e}) => ({phases: [e.evaluation ? "evaluate" : rolloutPhase()], from: account.end, to: present()}));
  const order = Object.keys(phaseNames());
  return visible(stretches(begin, end, barKinds, goingOn)).filter(({from, to}) => to > from)
    .sort((a, b) => order.indexOf(a.kind) - order.indexOf(b.kind))
    .map(({kind, from, to}) => bar(kind, from, to, `${clock(to)}: ${PHASE_NAMES[kind] ?? BAR_NAMES[kind]}, ${seconds(to - from)}`));
}

// Return the axis, on which the start, the warm-up and as many rollouts as fit into `width` pixels have their names.
function axisMarks({begin, end, at, bar}, width) {
  const marks = account.pauses.filter(({from, to}) => to > begin && from < end)
    .map(({from, to}) => bar("end pause", from, to, `paused for ${seconds(to - from)}`));
  const parts = [...stretches(begin, end, barKinds).filter(({kind}) => ["start", "restart", "warm_up"].includes(kind)).map(({kind, to}) => ({name: BAR_NAMES[kind], time: to})),
    ...run.ends.map(({rollout, time, isUndone}) => ({name: String(rollout), time, isUndone}))].sort((a, b) => a.time - b.time);
  let free = 0, before = 0;
  for (const {name, time, isUndone} of parts) {
    const from = before, to = before = at(time), half = (3.5 * name.length + 6) / width * 100;
    const middle = Math.max(half, Math.min(100 - half, (from + to) / 2));
    if (time > end || to == from || middle - half < free) continue;
    marks.push(make("b", {class: isUndone ? "undone" : "", title: isUndone ? "rolled back" : "", style: `left: ${middle}%`}, name),
      bar("end", time, time));
    free = middle + half;
  }
  return marks;
}

const chosenLane = () => chosenFailure && (chosenFailure.e.side ? who(chosenFailure.e) : "run");
const laneRow = (key, texts, bars) => make("tr", {"data-key": key, class: key == chosenLane() ? "chosen" : ""},
  [0, 1, 2, 3].map(i => make("td", texts[i]?.[1], texts[i]?.[0])), make("td", "lane", bars));

function cellRow(one, list, bars) {
  const state = stateOf(one), pairs = list.filter(other => other.pair == one.name).map(other => other.index);
  const about = one.side == "rollout" ? one.pair && `weights ${one.version} from ${one.pair}`
    : pairs.length > 4 ? `updates ${pairs.length} servers` : pairs.length ? `updates server ${pairs.join(", ")}` : "";
  return laneRow(one.name, [[one.name], [`● ${state}`, CELL_MOODS[state] ?? "warn"], [about, "quiet"],
    [one.restarts ? plural(one.restarts, "restart") : "", "quiet"]], bars);
}

function showTimeline() {
  id("about-cells").hidden = !run.since;
  if (!run.since) return;
  const [begin, end] = chosenTimes(), scale = scaleOf(begin, Math.max(end, begin + 1));
  const list = [...cells.values()].sort((a, b) => SIDES.indexOf(a.side) - SIDES.indexOf(b.side) || a.index - b.index);
  let generations = scale.visible(run.generations);
  if (run.inBackground) generations = [{kind: "background", from: firstWork(), to: present(), e: {}},
    ...generations.filter(({e}) => e.evaluation)];
  const generationSeconds = new Map(metrics.map(row => [row.rollout_id, row["seconds/generate"]]));
  const rows = [laneRow("run", [["run"]], phaseBars(scale)),
    ...list.map(one => cellRow(one, list, cellBars(one, generations, scale, generationSeconds)))];
  id("cells").className = list.length > 16 ? "many" : "";
  id("cells").style.setProperty("--cells", rows.length);
  update(id("cells"), [...rows, laneRow("axis", [], [])]);
  const axis = id("cells").lastChild.lastChild;
  update(axis, axisMarks(scale, axis.clientWidth));
  update(id("legend"), Object.entries(BAR_NAMES).filter(([kind]) => scale.kinds.has(kind)).map(([kind, name]) => swatch(kind, name)));
  say("cut", feed.timeline_from > begin
    ? `For the time before the last ${seconds(elapsed(run.last) - elapsed(feed.timeline_from))}, the cells' rows have only their starts and outages.` : "");
  showShares(begin, end);
}
id("window").onchange = () => { chosenFailure = null; id("events").scrollTop = 0; show(showFailures, showTimeline, showEvents); };
id("cells").onpointerover = ({target}) => { if (target.title) say("pointed", target.title); };
