// Which view, which language, how old the picture is.

import { el, put } from "./dom.js";
import { Fleet } from "./fleet.js";
import { Live } from "./live.js";
import { Run } from "./run.js";
import { length, loadWords, moment, otherLanguage, say, zone } from "./words.js";

const LATE_S = 15;
const place = document.getElementById("view");
let live = null;
let view = null;
let changed = null;
let held = false;
const frozen = new Map(); // run → its picture, while updates are paused

function named(text) {
  try { return decodeURIComponent(text); } catch { return text; }
}

function route() {
  const run = named(location.hash.replace(/^#\/?/, ""));
  if (held && live?.picture) frozen.set(live.run, live);
  live?.close();
  view = run ? new Run(run) : new Fleet();
  place.replaceChildren(el("p", { class: "dim" }, say("loading")));
  document.title = run ? `${run} · ciuic` : "ciuic";
  const mine = view;
  let shown = false;
  changed = (picture, keys) => {
    if (mine !== view) return;
    if (picture && !run && !shown && location.hash === "" && mine.only(picture)) {
      location.replace(`#/${encodeURIComponent(mine.only(picture))}`);
      return;
    }
    if (picture && !shown) {
      place.replaceChildren(...mine.make(live));
      shown = true;
      keys = null;
    }
    if (shown) mine.update(picture, keys);
    if (!shown && live.status === "missing") place.replaceChildren(el("p", {}, say("no-such-run", { run })), el("p", {}, el("a", { href: "#/" }, say("all-runs"))));
    age();
  };
  live = frozen.get(run) || new Live(run, changed, held);
  changed(live.picture, null);
}

// The header says how old the picture is, in words when that matters.
function age() {
  const seconds = live.age();
  const old = seconds !== null && seconds > LATE_S;
  const status = held && live.picture ? "paused" : live.status === "live" && old ? "late" : live.status;
  const texts = {
    loading: () => say("loading"),
    live: () => say("live", { age: length(Math.round(seconds)) }),
    paused: () => say("paused", { at: moment(live.of) }),
    late: () => say("late", { age: length(seconds) }),
    gone: () => (seconds === null ? say("loading") : say("gone", { age: length(seconds) })),
    denied: () => say("denied"),
    missing: () => say(live.picture ? "removed" : "no-such-run", { run: view.name || "" }),
  };
  const line = document.getElementById("age");
  put(line, texts[status]());
  line.setAttribute("aria-live", status === "live" ? "off" : "polite");
  document.body.dataset.status = status;
  view.tick?.(live);
}

function furniture() {
  put(document.getElementById("language"), say("other-language"));
  put(document.getElementById("hold"), say(held ? "go-on" : "pause"));
  document.getElementById("hold").setAttribute("aria-pressed", String(held));
  put(document.getElementById("help"), say("help"));
  put(document.getElementById("zone"), say("zone", { zone: zone() }));
  document.querySelector(".home").setAttribute("aria-label", `ciuic: ${say("all-runs")}`);
}

function hold() {
  held = !held;
  furniture();
  frozen.clear();
  if (held) live.hold();
  else {
    live.close();
    live = view.live = new Live(live.run, changed, false, live);
  }
  age();
}

function keys(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select")) return;
  const found = { g: () => { location.hash = "#/"; }, p: hold }[event.key];
  if (found) {
    event.preventDefault();
    found();
  } else view.key?.(event);
}

await loadWords();
furniture();
document.getElementById("hold").addEventListener("click", hold);
document.getElementById("language").addEventListener("click", () => { otherLanguage(); furniture(); route(); });
addEventListener("hashchange", route);
addEventListener("keydown", keys);
setInterval(age, 1000);
route();
