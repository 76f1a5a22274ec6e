// The prompts and responses of the latest rollouts.
"use strict";

const FIRST_SAMPLES = 12;
const ORDERS = {
  best: (a, b) => b.reward - a.reward || b.advantage - a.advantage,
  worst: (a, b) => a.reward - b.reward || a.advantage - b.advantage,
  longest: (a, b) => b.length - a.length,
  index: (a, b) => a.index - b.index,
};
// By rollout: {stamp, samples, broken} of the copy that was read, `loading` during a request, and the last one's `error`.
const copies = new Map();
const openSamples = new Set();
let shownRollouts = [], visibleSamples = FIRST_SAMPLES, drawnSamples = "";

// While the reader has opened a sample, asked for more or is on a row with the keyboard, no newer rollout replaces the rows.
const isReading = () => visibleSamples > FIRST_SAMPLES || id("samples").querySelector(".whole, :focus-visible") != null;

function chosenRollouts() {
  const stored = feed.samples.map(([rollout]) => rollout), choice = id("rollout").value;
  return choice == "all" ? stored : choice == "latest" ? stored.slice(0, 1) : [+choice];
}

// Read a rollout's samples, unless the copy is current. It never rejects.
function load(rollout) {
  const stamp = new Map(feed.samples).get(rollout), copy = copies.get(rollout) ?? copies.set(rollout, {}).get(rollout);
  if (!stamp || stamp == copy.stamp) return;
  return copy.loading ??= request(`samples/${rollout}`).then(text => {
    const lines = text.split("\n").filter(Boolean);
    const samples = lines.map((line, i) => parseSample(line, rollout, i)).filter(Boolean);
    Object.assign(copy, {stamp, samples, broken: lines.length - samples.length, error: null});
  }, error => { copy.error = error.message; }).finally(() => { copy.loading = null; });
}
function parseSample(line, rollout, position) {
  try {
    const {prompt, response, versions, ...rest} = JSON.parse(line);
    return {...rest, prompt: String(prompt), response: String(response), versions: versions ?? [], rollout, key: `${rollout}/${position}`};
  } catch { return null; }
}

async function refreshSamples() {
  const isLocked = feed.samples == null;
  id("about-samples").hidden = !isLocked && !feed.samples.length && !shownRollouts.length;
  for (const part of ["rollout", "order", "search", "found", "sample-list"]) id(part).hidden = isLocked;
  if (isLocked) return say("samples-note", "Samples need the run's token. Add # and the token of its control.json to this address.");
  const chosen = /^\d/.test(id("rollout").value) ? [+id("rollout").value] : [];
  const listed = [...new Set([...feed.samples.map(([rollout]) => rollout), ...chosen])].sort((a, b) => b - a);
  update(id("rollout"), [["latest", "latest rollout"], ...listed.map(rollout => [rollout, `rollout ${rollout}`]), ["all", "all of these"]]
    .map(([value, name]) => make("option", {value, "data-key": value}, name)));
  await Promise.all((isReading() ? shownRollouts : chosenRollouts()).map(load));
  if (feed.samples == null) return;
  if (!isReading()) shownRollouts = chosenRollouts();
  for (const rollout of copies.keys()) if (!listed.includes(rollout) && !shownRollouts.includes(rollout)) copies.delete(rollout);
  show(showSamples);
}

function noteAbout(rollout) {
  const {samples, broken, error} = copies.get(rollout) ?? {};
  if (error) return `The samples of rollout ${rollout} cannot be loaded: ${error}.` + (samples ? " These are from before they were rewritten." : "");
  if (rollout > firstUndone()) return `The run has rolled back to before rollout ${rollout}.`;
  if (!new Map(feed.samples).has(rollout)) return `The run no longer stores the samples of rollout ${rollout}.`;
  return broken ? `The samples of rollout ${rollout} lack ${plural(broken, "damaged line")}.` : "";
}

function showSamples() {
  const isHeld = String(shownRollouts) != String(chosenRollouts()), query = id("search").value.toLowerCase();
  say("samples-note", shownRollouts.map(noteAbout).filter(Boolean).join(" "));
  // Searching megabytes of text again is only worth it if something has changed.
  const inputs = JSON.stringify([shownRollouts.map(rollout => [rollout, copies.get(rollout)?.stamp, !copies.get(rollout)?.error]),
    query, id("order").value, visibleSamples, [...openSamples], isHeld, innerWidth]);
  if (inputs == drawnSamples) return;
  drawnSamples = inputs;
  const all = shownRollouts.flatMap(rollout => copies.get(rollout)?.samples ?? []);
  const found = all.filter(s => !query || s.prompt.toLowerCase().includes(query) || s.response.toLowerCase().includes(query));
  found.sort(ORDERS[id("order").value]);
  const isLoading = shownRollouts.some(rollout => !copies.get(rollout)?.samples && !copies.get(rollout)?.error);
  const source = shownRollouts.length == 1 ? `rollout ${shownRollouts[0]}` : plural(shownRollouts.length, "rollout");
  say("found", isLoading ? "loading …" : (found.length == all.length ? "" : `${number(found.length)} of `)
    + `${plural(all.length, "sample")} of ${source}` + (isHeld ? ", kept while you read" : ""));
  id("more").hidden = found.length <= visibleSamples;
  const filled = {advantage: s => s.advantage != null, weights: s => s.versions.length, cell: s => s.cell != null};
  id("samples").className = Object.keys(filled).filter(name => !all.some(filled[name])).map(name => `no-${name}`).join(" ");
  const columns = [...id("samples").tHead.rows[0].cells].filter(column => column.offsetWidth).length;
  const alike = sharedStart(all.map(sample => sample.prompt));
  update(id("samples").tBodies[0], found.filter((sample, i) => i < visibleSamples || openSamples.has(sample.key)).flatMap(sample =>
    [sampleRow(sample, query, alike), openSamples.has(sample.key) && wholeSample(sample, query, columns)]));
}

// Return the length of the common prefix in whole words, so that a shared system message can be hidden.
function sharedStart(texts) {
  const first = texts.reduce((a, b) => a < b ? a : b, texts[0] ?? ""), last = texts.reduce((a, b) => a > b ? a : b, "");
  let end = 0;
  while (end < first.length && first[end] == last[end]) end++;
  return end == first.length ? 0 : first.lastIndexOf(" ", end) + 1;
}
function excerpt(text, query, from) {
  const at = query ? text.toLowerCase().indexOf(query) : from > 30 ? from + 25 : 0;
  return (at > 30 ? `… ${text.slice(at - 25)}` : text).slice(0, 200);
}
const marked = (text, query) => query == "" ? [text]
  : text.split(RegExp(`(${query.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i")).map((part, i) => i % 2 ? make("mark", {}, part) : part);

const sampleRow = ({key, reward, advantage, length, versions, cell, prompt, response}, query, alike) =>
  make("tr", {class: "row", "data-key": key, tabindex: 0, "aria-expanded": openSamples.has(key)},
    make("td", {}, number(reward)), make("td", advantage > 0 ? "good" : advantage < 0 ? "bad" : "", number(advantage)),
    [length, versions.join(", "), cell].map(value => make("td", {}, number(value))),
    [[prompt, alike], [response, 0]].map(([text, from]) => make("td", {}, marked(excerpt(text, query, from), query))));

const wholeSample = ({key, prompt, response, label, index, rollout, status}, query, colspan) =>
  make("tr", {class: "whole", "data-key": `${key} whole`}, make("td", {colspan},
    Object.entries({prompt, response, label}).filter(([, text]) => text != null).flatMap(([name, text]) =>
      [make("div", "quiet", name), make("pre", {}, marked(typeof text == "string" ? text : JSON.stringify(text), query))]),
    make("p", "quiet", `sample ${index} of rollout ${rollout}, ${status}`)));

function toggleSample({target}) {
  const key = target.closest(".row")?.dataset.key;
  if (key && !openSamples.delete(key)) openSamples.add(key);
  showSamples();
}
id("samples").onclick = toggleSample;
id("samples").onkeydown = event => { if (event.key == "Enter") toggleSample(event); };
id("more").onclick = () => { visibleSamples += 100; showSamples(); };
for (const name of ["order", "search"]) id(name).oninput = () => { visibleSamples = FIRST_SAMPLES; showSamples(); };
id("rollout").oninput = () => {
  openSamples.clear();
  [shownRollouts, visibleSamples] = [chosenRollouts(), FIRST_SAMPLES];
  showSamples();
  refreshSamples();
};
