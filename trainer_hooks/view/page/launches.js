// The record of each launch: its command, plan, data, versions and options.
"use strict";

let launchesStamp = "";

// Read the records again if they have changed. They need the token, as samples do.
async function refreshLaunches() {
  const stamp = feed.launches;
  if (!stamp || stamp == launchesStamp) return;
  const text = await request("launches").catch(() => null);  // The next refresh tries again.
  if (text == null) return;
  launchesStamp = stamp;
  show(() => showLaunches(JSON.parse(text)));
}

function launchRow({number, started, is_restart, command, directory, plan, data, versions, options}, before) {
  const part = (title, lines) => lines.length ? [make("b", {}, title), make("pre", {}, lines.join("\n"))] : [];
  const changed = Object.keys({...before?.options, ...options}).filter(flag => before && before.options[flag] != options[flag])
    .map(flag => `${flag}: ${before.options[flag] ?? NONE} → ${options[flag] ?? NONE}`);
  const title = [`${is_restart ? "automatic restart" : "launch"} ${number}`, Date.parse(started) && clock(Date.parse(started) / 1000),
    changed.length && `${plural(changed.length, "option")} changed`];
  return make("li", {"data-key": number}, make("details", {}, make("summary", {}, title.filter(Boolean).join(" · ")),
    part(`Command, in ${directory}`, [command]), part("Plan", plan), part("Changed options", changed),
    part("Data", Object.entries(data).map(([name, value]) => `${name}: ${value}`)), part("Versions", versions),
    make("details", {}, make("summary", {}, plural(Object.keys(options).length, "resolved option")),
      make("pre", {}, Object.entries(options).map(pair => pair.join(" ")).join("\n")))));
}

function showLaunches(records) {
  id("about-launches").hidden = !records.length;
  updateList(id("launches"), records.map((record, i) => launchRow(record, records[i - 1])).reverse());
}
