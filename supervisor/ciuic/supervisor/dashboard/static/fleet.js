// All runs, one line each, those that need a person first.

import { el, put, redraw } from "./dom.js";
import { headline, isUrgent, length, number, pick, say, size, state, whole } from "./words.js";

const GROUPS = ["needs", "bad", "acting", "watch", "ok", "waiting", "done"];
const TITLES = ["state", "for", "run", "step", "left", "progress", "tokens-per-s", "checkpoint", "faults", "reason"];
const AT = Object.fromEntries(TITLES.map((title, at) => [title, at]));
const LABELLED = ["for", "step", "left", "progress", "tokens-per-s", "checkpoint", "faults"];
const OLD_S = 30; // a look that is older is told
const MOST_ROWS = 200;
const OVER_ROWS = 10; // of runs that are over, unless they are asked for
const asked = { group: "", text: "" }; // it outlasts a visit to a run

// On a phone what is not told takes no place.
function fillIn(cell, text) {
  put(cell, text);
  cell.classList.toggle("untold", text === "-");
}

export class Fleet {
  constructor() {
    this.rows = new Map();
  }

  // The run, if there is no other: where one of many is over, a person wants to see it too.
  only(picture) {
    const all = Object.keys(picture.rows);
    return all.length === 1 ? all[0] : "";
  }

  make(live) {
    this.live = live;
    this.tiles = new Map(GROUPS.map((group) => [group, this.tile(group)]));
    this.filter = el("input", { type: "search", value: asked.text, "aria-label": say("filter"), placeholder: say("filter"), oninput: () => this.narrow() });
    this.body = el("tbody");
    this.nothing = el("p", { class: "dim" });
    return [
      el("h1", {}, say("all-runs")),
      el("div", { class: "tiles groups" }, [...this.tiles.values()].map((tile) => tile.button)),
      this.filter,
      el("div", { class: "scroll" }, el("table", { class: "sentences fleet" }, el("thead", {}, el("tr", {}, TITLES.map((title) => el("th", { scope: "col" }, say(title))))), this.body)),
      this.nothing,
    ];
  }

  tile(group) {
    const count = el("b", {}, "0");
    const button = el("button", { type: "button", class: `tile ${group}`, "aria-pressed": String(group === asked.group), onclick: () => this.choose(group) }, count, el("span", {}, say(`group-${group}`)));
    return { button, count };
  }

  choose(group) {
    asked.group = asked.group === group ? "" : group;
    for (const [name, tile] of this.tiles) tile.button.setAttribute("aria-pressed", String(name === asked.group));
    this.update(this.live.picture);
  }

  narrow() {
    asked.text = this.filter.value.trim().toLowerCase();
    this.update(this.live.picture);
  }

  update(picture) {
    const all = Object.entries(picture.rows || {});
    const matching = all.filter(([name, row]) => this.matches(name, row));
    for (const [group, tile] of this.tiles) this.count(tile, matching.filter(([, row]) => row.group === group).length);
    const found = matching.filter(([, row]) => !asked.group || row.group === asked.group);
    const place = (row) => GROUPS.indexOf(row.group);
    found.sort(([one, a], [other, b]) => place(a) - place(b) || (b.since || 0) - (a.since || 0) || (one < other ? -1 : 1));
    let over = 0;
    const shown = found.filter(([, row]) => row.group !== "done" || asked.group === "done" || asked.text || ++over <= OVER_ROWS).slice(0, MOST_ROWS);
    this.draw(shown);
    const left = found.length - shown.length;
    put(this.nothing, all.length === 0 ? say("no-runs") : found.length === 0 ? say("no-match") : left ? say("shown-of", { count: shown.length, total: found.length }) : "");
    this.tick(this.live);
  }

  count(tile, number) {
    put(tile.count, String(number));
    tile.button.classList.toggle("none", number === 0);
  }

  matches(name, row) {
    const text = `${name} ${[row.reason, row.conditions.map(([, reason]) => reason)].flat(2).join(" ")} ${headline(row)} ${state(row.state)} ${row.state}`.toLowerCase();
    return text.includes(asked.text);
  }

  draw(shown) {
    const names = new Set(shown.map(([name]) => name));
    for (const [name, line] of this.rows) {
      if (!names.has(name)) { line.node.remove(); this.rows.delete(name); }
    }
    shown.forEach(([name, row], at) => {
      const line = this.rows.get(name) || this.line(name);
      this.fill(line, row);
      if (this.body.children[at] !== line.node) this.body.insertBefore(line.node, this.body.children[at] || null);
    });
  }

  line(name) {
    const look = { state: "w", run: "of-run", reason: "t" };
    const cells = TITLES.map((title) => el("td", { class: look[title] || `n of-${title}`, "data-title": LABELLED.includes(title) && say(title) }));
    const size = el("small");
    cells[AT.run].append(el("a", { href: `#/${encodeURIComponent(name)}` }, inTwo(name).map((part) => el("span", {}, part))), " ", size);
    const bar = el("progress", { max: 1, value: 0, "aria-hidden": "true" });
    const step = el("span");
    cells[AT.step].append(step, bar);
    const line = { cells, size, step, bar, row: null, node: el("tr", {}, cells) };
    this.rows.set(name, line);
    return line;
  }

  fill(line, row) {
    line.row = row;
    line.node.className = row.group;
    put(line.cells[AT.state], headline(row));
    put(line.size, size(row));
    line.cells[AT.state].className = `w state ${row.group}`;
    put(line.step, row.target ? `${whole(row.step)} / ${whole(row.target)}` : whole(row.step));
    line.cells[AT.step].classList.toggle("untold", line.step.textContent === "-");
    line.bar.value = row.target && row.step ? row.step / row.target : 0;
    line.bar.hidden = !row.target;
    fillIn(line.cells[AT.left], length(row.left_s));
    fillIn(line.cells[AT["tokens-per-s"]], number(row.speed));
    fillIn(line.cells[AT.checkpoint], whole(row.saved));
    put(line.cells[AT.faults], whole(row.faults));
  }

  // What grows old by itself.
  tick(live) {
    for (const { cells, row } of this.rows.values()) {
      const over = row.group === "done" || row.state === "failed" || row.state === "paused";
      const since = (time) => Math.max(0, Math.round(live.now() - time));
      fillIn(cells[AT.for], row.since ? length(since(row.since)) : "-");
      fillIn(cells[AT.progress], row.moved_at && !over ? say("ago", { age: length(since(row.moved_at)) }) : "-");
      const old = !over && row.seen_at && since(row.seen_at) > OLD_S ? ` (${say("seen", { age: length(since(row.seen_at)) })})` : "";
      const conditions = row.conditions.filter(([severity, reason]) => severity !== "note" && pick(reason));
      redraw(cells[AT.reason], [row.reason, old, conditions], () => [
        pick(row.reason) + old, ...conditions.map(([severity, reason]) => el("p", { class: `condition ${isUrgent(severity) ? "note" : "dim"}` }, pick(reason))),
      ]);
    }
  }

  key(event) {
    if (event.key === "/") {
      event.preventDefault();
      this.filter.focus();
    }
    const links = [...this.body.querySelectorAll("a")];
    const step = { j: 1, k: -1 }[event.key];
    if (!step || !links.length) return;
    const at = links.indexOf(document.activeElement);
    links[Math.min(links.length - 1, Math.max(0, at + step))].focus();
  }
}

// What a person called it, and the rest of its id: a line breaks between them.
function inTwo(name) {
  const at = name.search(/\d{8}t\d{6}-/);
  return at > 0 ? [name.slice(0, at), name.slice(at)] : [name];
}
