// Ask the server for what is new, every few seconds, and say so when it does not answer.
"use strict";

// In milliseconds: the pause between two refreshes, how long a reply may stall, and the age from which data is out of date.
const timing = {pause: 2000, stall: 8000, stale: 15000};
let answeredAt = null, lastError = null, nextRefresh = null;

// Return the text of a reply. The timeout begins anew with each piece, so a slow link can still load a long run.
async function request(path) {
  const abort = new AbortController();
  let timer;
  const wait = () => { clearTimeout(timer); timer = setTimeout(() => abort.abort(), timing.stall); };
  try {
    wait();
    const headers = location.hash ? {authorization: `Bearer ${location.hash.slice(1)}`} : {};
    const reply = await fetch(path, {cache: "no-store", headers, signal: abort.signal});
    if (reply.status == 401) throw Error("the token is missing or wrong; open the whole address that the command has printed");
    if (!reply.ok) throw Error(`the server answers with status ${reply.status}`);
    const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader(), pieces = [];
    for (let piece; !(piece = await reader.read()).done; wait()) pieces.push(piece.value);
    return pieces.join("");
  } catch (error) {
    throw abort.signal.aborted ? Error("the server does not answer") : error instanceof TypeError ? Error("the server is unreachable") : error;
  } finally { clearTimeout(timer); }
}

// Draw these parts of the page. One that fails does not hold up the others.
function show(...parts) {
  for (const part of parts) try { keepingPlace(part); } catch (error) {
    reportError(error);
    say("problem", `A part of this page could not be drawn, and may be out of date: ${error}`);
  }
}

// Return why the data is out of date, or "". A page in the background or on a sleeping phone has not asked for a while.
function outage() {
  if (!answeredAt) return lastError ? `Nothing can be shown: ${lastError}.` : "";
  if (!lastError && Date.now() - answeredAt < timing.stale) return "";
  return `Out of date since ${clock(answeredAt / 1000)}: ${lastError ?? "waiting for the server"}.`
    + (lastError && feed.view_command ? ` The run serves this page only until it ends. To see its state, run: ${feed.view_command}` : "");
}

async function readFeed() {
  for (;;) {  // The server takes several requests to read a long log.
    const reply = JSON.parse(await request(`summary/${feed.count ?? 0}?rows=${feed.row_count ?? 0}&revision=${feed.account?.revision ?? 0}`));
    if (reply.progress == 1) return reply;
    if (!answeredAt) say("state", `reading the event log: ${Math.floor(100 * reply.progress)}%`);
  }
}

async function refresh() {
  clearTimeout(nextRefresh);
  nextRefresh = null;
  const before = feed, reply = await readFeed().catch(error => void (lastError = error.message));
  if (reply) {
    const isAnotherRun = before.count && reply.id != before.id || reply.count < before.count || reply.row_count < before.row_count;
    if (isAnotherRun) return location.reload();
    [feed, answeredAt, lastError] = [reply, Date.now(), null];
    const facts = ({count, row_count, broken_rows, problem, state}) => JSON.stringify([count, row_count, broken_rows, problem, state?.name, state?.is_alive]);
    const hasChanged = facts(feed) != facts(before);
    show(takeAccount, () => takeEvents(feed.events), () => takeRows(feed.rows), showHead);
    if (hasChanged) show(showFailures, showCurves, showEvents);
    if (hasChanged || isUnderWay()) show(showTimeline);
    refreshSamples();
    refreshLaunches();
  }
  nextRefresh = setTimeout(refresh, reply && isAuditBehind() && !isUnderWay() ? timing.pause / 5 : timing.pause);
  showState(outage());
}

function catchUp() {
  if (answeredAt) showState(outage());
  if (nextRefresh) refresh();
}
// What the page scrolls to must not end up under the header, whose height depends on its text.
new ResizeObserver(() => { document.documentElement.style.scrollPaddingTop = `${id("top").offsetHeight + 8}px`; }).observe(id("top"));
addEventListener("hashchange", catchUp);
document.addEventListener("visibilitychange", catchUp);
addEventListener("resize", () => { if (answeredAt) show(showCurves, showTimeline); });
refresh();
