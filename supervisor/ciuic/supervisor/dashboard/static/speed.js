// What limits a run's speed: the verdict, and a bar of each rank's step. The markup and styles are the report's.

import { el, prose, put, redraw } from "./dom.js";
import { colon, pick, say } from "./words.js";

const name = (phase) => say(`speed.phase_${phase}`);
const milliseconds = (seconds) => (1000 * seconds).toLocaleString("en-US");

export class Speed {
  make() {
    this.lines = el("div");
    this.legend = el("figcaption");
    this.list = el("ul");
    this.figures = el("p", { class: "cell dim", "aria-hidden": "true" }); // each row has them as its label
    this.section = el("section", { id: "speed", hidden: true }, el("h2", {}, say("speed")), this.lines, el("figure", {}, this.legend, this.list, this.figures));
    return this.section;
  }

  // Rows stay in place: one may have the focus or the pointer.
  update(speed) {
    this.section.hidden = !speed;
    if (!speed) return;
    const rows = Object.values(speed.rows);
    const phases = Object.keys(rows[0].phases);
    this.resize(this.lines, speed.lines.length, () => el("p"));
    speed.lines.forEach((line, at) => redraw(this.lines.children[at], line, () => prose(pick(line))));
    redraw(this.legend, phases, () => [say("speed.table"), ...phases.map((phase) => el("span", { class: `key in-${phase}` }, name(phase)))]);
    const point = (event) => this.point(event.currentTarget);
    this.resize(this.list, rows.length, () => el("li", { tabindex: 0, onpointerenter: point, onfocus: point }));
    rows.forEach((row, at) => draw(this.list.children[at], row, speed.step_s));
    this.point(this.pointed);
  }

  resize(parent, count, make) {
    while (parent.children.length > count) parent.lastChild.remove();
    while (parent.children.length < count) parent.append(make());
  }

  point(line) {
    this.pointed = line;
    put(this.figures, line?.isConnected ? line.ariaLabel : say("speed-help"));
  }
}

function draw(line, row, step) {
  const spent = Object.entries(row.phases).filter(([, seconds]) => seconds);
  const figures = spent.map(([phase, seconds]) => `${name(phase)} ${milliseconds(seconds)}`).join(" · ");
  line.ariaLabel = `rank ${row.rank}${row.slow ? ` ${say("slow-rank")}` : ""}${colon()}${figures} ${say("speed.table")}`;
  const part = ([phase, seconds]) => {
    const made = el("div", { class: `in-${phase}` }, el("span", {}, el("i", {}, `${name(phase)} `), milliseconds(seconds)));
    made.style.width = `${(100 * seconds) / step}%`;
    return made;
  };
  redraw(line, [row, step], () => [
    el("div", {}, `rank ${row.rank} `, row.slow ? el("b", {}, say("slow-rank")) : null), el("small", {}, `${say("node")} ${row.node}`), el("div", { class: "bar" }, spent.map(part)),
  ]);
}
