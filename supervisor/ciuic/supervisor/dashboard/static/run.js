// One run: what it is at and what comes next, its life, curves, ranks, and what has happened.

import { Charts } from "./charts.js";
import { el, prose, put, redraw, table } from "./dom.js";
import { lifeStrip } from "./life.js";
import { Ranks } from "./ranks.js";
import { Speed } from "./speed.js";
import { Track } from "./track.js";
import { cause, colon, failure, headline, isUrgent, length, moment, number, phase, pick, say, size, whole } from "./words.js";

const OPEN_INCIDENTS = 5; // older ones are collapsed, to keep the charts in view
const REDRAW_S = 5; // what moves by itself: the end of the strip

export class Run {
  constructor(name) {
    this.name = name;
    this.charts = new Charts();
    this.ranks = new Ranks();
    this.speed = new Speed();
    this.track = new Track();
    this.open = new Set(); // details that somebody has opened
  }

  make(live) {
    this.live = live;
    this.parts = Object.fromEntries(["bar", "tiles", "life", "stacks", "incidents", "notices", "checkpoints", "changed", "story"].map((key) => [key, el("div")]));
    const { parts } = this;
    for (const key of ["incidents", "stacks", "notices"]) parts[key].id = key;
    parts.bar.append(...this.makeBar());
    this.tables = el("section", { id: "ranks" }, el("h2", {}, say("rank-map")), ...this.ranks.make());
    this.over = el("section", { id: "track" }, el("h2", {}, say("track")), ...this.track.make());
    return [
      el("h1", {}, this.name), parts.bar, parts.tiles,
      el("section", {}, el("h2", {}, say("life")), parts.life),
      parts.incidents, parts.stacks, parts.notices, this.speed.make(),
      el("section", {}, el("h2", {}, say("values")), ...this.charts.make()),
      this.tables, this.over, parts.checkpoints, parts.changed, parts.story,
    ];
  }

  update(picture, keys) {
    if (!picture?.head) return;
    const { parts } = this;
    const sections = {
      head: () => { this.bar(parts.bar, picture.head); this.tiles(parts.tiles, picture.head, picture.speed?.step_s ?? lately(picture.curves)); },
      life: () => this.strip(picture.life),
      speed: () => this.speed.update(picture.speed),
      curves: () => this.charts.update(picture.curves || {}),
      ranks: () => { this.tables.hidden = !picture.ranks; this.ranks.update(picture.ranks); },
      track: () => { this.over.hidden = !Object.keys(picture.track?.columns || {}).length; if (!this.over.hidden) this.track.update(picture.track); },
      stacks: () => this.stacks(parts.stacks, picture.stacks),
      incidents: () => this.incidents(parts.incidents, picture.incidents || {}, picture.head.faults),
      notices: () => this.notices(parts.notices, picture.notices || {}),
      checkpoints: () => this.checkpoints(parts.checkpoints, picture.checkpoints || {}),
      changed: () => this.changed(parts.changed, picture.changed || {}),
      story: () => this.story(parts.story, picture.story || {}),
    };
    for (const [key, draw] of Object.entries(sections)) if (!keys || keys.includes(key)) draw();
    this.tick(this.live);
  }

  // The first thing that somebody reads at night. Made once: what has the focus must not go with each step.
  makeBar() {
    const command = (this.command = el("code"));
    const copy = el("button", { type: "button", onclick: () => this.copy(copy, command.textContent) }, say("copy"));
    const said = (this.said = Object.fromEntries(["word", "since", "reason", "next", "countdown"].map((key) => [key, el("span")])));
    this.evidence = el("ul");
    this.output = el("pre", { tabindex: 0 });
    this.notes = el("div");
    this.proof = el("div", {}, el("h2", { class: "small" }, say("evidence")), this.evidence, this.output);
    said.since.className = said.countdown.className = "dim";
    return [
      el("p", { class: "word" }, el("b", {}, said.word), " ", said.since),
      el("p", { class: "reason" }, said.reason), this.notes,
      el("p", { class: "next" }, el("b", {}, `${say("next")}${colon()}`), said.next, " ", said.countdown),
      this.proof, el("p", { class: "command" }, command, " ", copy),
    ];
  }

  bar(place, head) {
    this.until = head.next_at ?? null;
    place.className = `verdict ${head.group}`;
    put(this.said.word, headline(head));
    this.since = head.since;
    put(this.said.reason, pick(head.reason));
    redraw(this.said.next, head.next, () => prose(pick(head.next)));
    if (this.command.textContent !== head.command) put(this.command.nextElementSibling, say("copy"));
    put(this.command, head.command);
    this.proof.hidden = !head.evidence?.length && !head.output?.length;
    this.output.hidden = !head.output?.length;
    put(this.output, (head.output || []).join("\n"));
    const printed = (head.output || []).map((line) => line.trim().replace(/\s+/g, " ").replace(/ …$/, ""));
    const isPrinted = (line) => printed.some((start) => line === start || (line.endsWith(" …") && start && line.startsWith(start)));
    this.evidence.replaceChildren(...(head.evidence || []).map(pick).filter((line) => !isPrinted(line)).map((line) => el("li", {}, line)));
    const notes = [...head.conditions, ...head.notes.map((note) => ["warning", note])]
      .map(([severity, reason, advice]) => [severity, pick(reason), pick(advice).includes(pick(head.next)) ? "" : pick(advice)])
      .filter(([, reason, advice]) => reason || advice);
    redraw(this.notes, notes, () => notes.map(([severity, reason, advice]) =>
      el("p", { class: `condition ${isUrgent(severity) ? "note" : "dim"}` }, reason, advice ? el("small", {}, prose(advice)) : null)));
  }

  async copy(button, text) {
    try { await navigator.clipboard.writeText(text); put(button, say("copied")); } catch { getSelection().selectAllChildren(button.previousElementSibling); }
  }

  tiles(place, head, timed) {
    const step = head.pace?.[1] ?? timed;
    const pace = head.pace ? `${length(step)} (${say("usual", { seconds: length(head.pace[0]) })})` : length(step);
    this.moved = el("b", {}, "-");
    this.movedAt = head.moved_at ?? null;
    const found = [
      [el("b", {}, whole(head.step), head.target ? el("small", {}, ` / ${whole(head.target)}`) : null), say("step")],
      [this.moved, say("progress")],
      [head.loss_nan ? "NaN" : number(head.loss), say("median-loss")],
      [number(head.speed), say("tokens-per-s")],
      [pace, say("step-time")],
      [length(head.left_s), say("left")],
      [whole(head.saved), say("checkpoint")],
      [size(head) || "-", say("size")],
      [head.job?.[1] || "-", head.job ? say("job-of", { number: head.job[0], start: head.start ?? "-" }) : say("job")],
      [String(head.faults ?? say("unknown")), say("faults")],
      [typeof head.effective === "number" ? `${(head.effective * 100).toFixed(2)} %` : say("unknown"), say("effective")],
      head.alerts_off ? [say("alerts-off"), say("no-receiver")] : [head.alerts?.join(" / ") ?? say("unknown"), say("alerts")],
    ];
    place.className = "tiles";
    place.replaceChildren(...found.map(([value, title]) => el("div", { class: value === "-" && "untold" }, typeof value === "string" ? el("b", {}, value) : value, el("span", {}, title))));
  }

  tick(live) {
    const now = live.now();
    if (this.moved) put(this.moved, this.movedAt ? say("ago", { age: length(Math.max(0, Math.round(now - this.movedAt))) }) : "-");
    this.moved?.parentElement.classList.toggle("untold", !this.movedAt);
    if (this.said) put(this.said.since, this.since ? say("since", { at: moment(this.since), age: length(Math.max(0, Math.round(now - this.since))) }) : "");
    if (this.said) put(this.said.countdown, this.until && this.until > now ? say("in", { age: length(Math.round(this.until - now)) }) : "");
    const life = live.picture?.life;
    if (life && !life.end && now - (this.drawnAt || 0) > REDRAW_S && live.status === "live") this.strip(life);
  }

  strip(life) {
    this.drawnAt = this.live.now();
    this.parts.life.replaceChildren(...lifeStrip(life || {}, this.live.now()));
  }

  stacks(place, found) {
    if (!found?.groups?.length) return place.replaceChildren();
    const rows = found.groups.map(([count, ranks, doing, where, word, stopped]) => [String(count), ranks, `${doing || phase(word)}${stopped ? ` (${say("doing-z")})` : ""}`, where]);
    place.replaceChildren(el("h2", {}, say("stacks")), el("p", { class: "dim" }, say(found.stall ? "stacks-of-stall" : "stacks-of", { name: found.of })), table([say("ranks"), say("rank"), say("doing"), say("where")], rows, "figures", [0]));
  }

  incidents(place, found, total) {
    const rows = Object.entries(found).reverse().map(([name, item]) => [
      moment(item.at), name, failure(item), whole(item.step), length(item.detection_s), length(item.restart_s), whole(item.repeated_steps), cost(item), this.incident(name, item),
    ]);
    const titles = ["at", "start", "state", "step", "detected", "restarted", "repeated", "lost", "reason"].map((key) => say(key));
    const list = (part) => table(titles, part, "sentences", [3, 4, 5, 6, 7], 8);
    const note = (key, values) => el("p", { class: "dim" }, say(key, values));
    const older = rows.slice(OPEN_INCIDENTS);
    place.replaceChildren(...[
      el("h2", {}, say("incidents")),
      typeof total !== "number" && note("incidents-unknown"),
      total === 0 && note("no-incidents"),
      total > rows.length && note("shown-of", { count: rows.length, total: whole(total) }),
      rows.length && list(rows.slice(0, OPEN_INCIDENTS)),
      older.length && this.folded("incidents", older.length, list(older), "earlier"),
    ].filter(Boolean));
  }

  incident(name, item) {
    const who = [...(item.suspects || []).map((rank) => `rank ${rank}`), ...(item.nodes || []).map((node) => `${say("node")} ${node}`)].join(", ");
    const when = item.phase ? ` (${say("phase")}${colon()}${phase(item.phase)})` : "";
    const lines = [...pick(item.digest || ["", ""]).split("\n"), ...(item.lines || [])].filter(Boolean);
    const more = lines.length ? el("details", { open: this.open.has(name), ontoggle: (event) => this.open[event.target.open ? "add" : "delete"](name) },
      el("summary", {}, say("lines")), el("pre", {}, lines.join("\n"))) : null;
    return el("div", {}, el("div", {}, pick(item.reason)), who ? el("div", { class: "dim" }, `${say("suspects")}${colon()}${who}${when}`) : null,
      item.recovery ? el("div", { class: "dim" }, pick(item.recovery)) : null, more,
      item.evidence ? el("small", {}, `${say("evidence")}${colon()}${item.evidence}`) : null);
  }

  notices(place, found) {
    const rows = Object.values(found).sort((a, b) => b.at - a.at).map((item) => [moment(item.at), item.cause ? cause(item.cause) : say("phase-stalled"), whole(item.step), `${pick(item.reason)} ${item.over_at ? `→ ${pick(item.over)}` : item.lasts ? `(${say("lasting")})` : ""}`]);
    place.replaceChildren(...(rows.length ? [el("h2", {}, say("notices")), table([say("at"), say("state"), say("step"), say("reason")], rows, "sentences", [2], 3)] : []));
  }

  checkpoints(place, found) {
    const rows = Object.entries(found).reverse().map(([step, [at, attempt, generation]]) => [moment(at), whole(Number.isNaN(Number(step)) ? null : step), `${attempt}.${generation}`]);
    place.replaceChildren(...(rows.length ? [el("h2", {}, say("checkpoints")), this.folded("checkpoints", rows.length, table([say("at"), say("step"), say("start")], rows, "figures", [1]))] : []));
  }

  changed(place, found) {
    const rows = Object.values(found).reverse().map(([job, at, what, who, zh]) => [moment(at), String(job), pick([what, zh]), who]);
    place.replaceChildren(...(rows.length ? [el("h2", {}, say("changed")), table([say("at"), say("before-job"), say("setting"), say("by-whom")], rows, "sentences", [], 2)] : []));
  }

  story(place, found) {
    const lines = Object.entries(found).reverse().map((two) => inZone(pick(two)));
    place.replaceChildren(...(lines.length ? [el("h2", {}, say("story")), this.folded("story", lines.length, el("ol", { class: "story", reversed: true }, lines.map((line) => el("li", {}, line))))] : []));
  }

  folded(name, count, inside, title = "latest") {
    return el("details", { open: this.open.has(name), ontoggle: (event) => this.open[event.target.open ? "add" : "delete"](name) }, el("summary", {}, say(title, { count: whole(count) })), inside);
  }
}

function cost(item) {
  if (item.counted_with) return say("counted-with", { name: item.counted_with.join(".") });
  return typeof item.lost_s === "number" ? say(item.lost_known ? "cost" : "cost-at-least", { seconds: item.lost_s.toFixed(1) }) : "-";
}

// The sentences begin with their time in UTC; the page speaks in the browser's.
function inZone(line) {
  return line.replace(/^(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\dZ)/, (_, day, time) => moment(Date.parse(`${day}T${time}`) / 1000));
}

// Seconds a step in the newest bucket, null where the metrics do not tell.
function lately(curves) {
  const last = Object.values(curves?.series?.step_s || {}).at(-1);
  return last ? (last[2] ?? last[0]) : null;
}
