"use strict";

const REFRESH = 400; // ms
const CHART_SECONDS = 60;
const BAR_SECONDS = 0.5;
const FULL_BAR = 18; // writes

const $ = (id) => document.getElementById(id);
const format = (number) => number.toLocaleString("en");
const cards = new Map();
// Acknowledged numbers that the primary does not have.
let lost = 0;

function makeCard(name) {
  const card = $("node").content.firstElementChild.cloneNode(true);
  for (const button of card.querySelectorAll("button")) {
    button.addEventListener("click", async () => {
      button.disabled = true;
      await fetch(`/${name}/${button.dataset.action}`, { method: "POST" });
      refresh();
    });
  }
  $("nodes").append(card);
  cards.set(name, card);
  return card;
}

function showNode(node, waiting) {
  const card = cards.get(node.name) ?? makeCard(node.name);
  const { fault, report } = node;
  const state = fault || report?.role || "no answer";
  card.className = `card node ${fault ? "fault" : report?.role ?? ""}`;
  card.querySelector(".role").textContent = state;

  const link = card.querySelector("a");
  link.textContent = node.name;
  // The login at the message board is valid for one host name.
  link.href = node.url.replace("127.0.0.1", location.hostname);

  const [number, comment] = card.querySelector(".found").children;
  number.textContent = report ? format(report.found) : "–";
  const missing = report ? report.expected - report.found : 0;
  const isLost = missing && missing === lost;
  comment.textContent = report ? `of ${format(report.expected)} acknowledged${isLost ? `, ${format(lost)} lost` : ""}` : "";
  comment.className = report && !missing ? "agrees" : "";
  card.querySelector(".detail").textContent = describe(node, waiting);
  showButtons(card, fault);
}

function describe({ fault, report }, waiting) {
  if (fault === "killed") return "Restart it, and it catches up.";
  if (waiting > 1) return `A write has been waiting for ${waiting.toFixed(0)} s.`;
  if (report?.role === "primary") return "All writes go to this node.";
  if (report?.role === "replica" && report.lag !== null) return `Last contact ${report.lag.toFixed(2)} s ago`;
  return "";
}

function showButtons(card, fault) {
  const [kill, pause, cutOff, restart] = card.querySelectorAll("button");
  const show = (button, text, action, enabled) => {
    button.textContent = text;
    button.dataset.action = action;
    button.disabled = !enabled;
  };
  show(kill, "Kill", "kill", !fault);
  show(pause, ...(fault === "paused" ? ["Resume", "resume", true] : ["Pause", "pause", !fault]));
  show(cutOff, ...(fault === "cut off" ? ["Connect", "resume", true] : ["Cut off", "cut-off", !fault]));
  show(restart, "Restart", "restart", fault !== "starting");
}

function svg(name, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}

function showChart({ now, times, events }) {
  const scale = 600 / CHART_SECONDS;
  const x = (time) => 600 - (now - time) * scale;
  const counts = new Map();
  for (const time of times) {
    const bar = Math.floor(time / BAR_SECONDS);
    counts.set(bar, (counts.get(bar) ?? 0) + 1);
  }
  const bars = [...counts].map(([bar, count]) => {
    const height = Math.min(count / FULL_BAR, 1) * 70;
    return svg("rect", { class: "bar", x: x(bar * BAR_SECONDS), y: 70 - height, width: BAR_SECONDS * scale - 1, height });
  });
  const faults = events.filter(({ time, is_fault }) => is_fault && now - time < CHART_SECONDS);
  const lines = faults.map(({ time }) => svg("line", { class: "event", x1: x(time), x2: x(time), y1: 0, y2: 70 }));
  $("chart").replaceChildren(...bars, ...lines);
  const labels = faults.map(({ time, text }) => {
    const label = document.createElement("span");
    label.textContent = text;
    // Place the label on the side of the line with more space.
    if (x(time) < 300) label.style.left = `${x(time) / 6}%`;
    else label.style.right = `${100 - x(time) / 6}%`;
    return label;
  });
  $("faults").replaceChildren(...labels);
}

function showLastFault(report) {
  const card = $("last-fault");
  card.querySelector("h2").textContent = `${report.fault}: writes through the other nodes in the next ${report.seconds} s`;
  for (const cell of card.querySelectorAll("[data-count]")) cell.textContent = format(report[cell.dataset.count]);
  card.querySelector("[data-count=failed]").className = report.failed ? "failed" : "";
  $("interrupted").hidden = !report.interrupted;
  $("interrupted").textContent = `Of the failed writes, ${format(report.interrupted)} had been running at the fault, and may or may not be saved.`;
  $("longest-wait").textContent = `${report.longest_wait.toFixed(1)} s`;
}

function showEvents({ now, events }) {
  const items = events.slice(-8).reverse().map(({ time, text }) => {
    const item = document.createElement("li");
    const clock = document.createElement("time");
    clock.textContent = new Date(Date.now() - (now - time) * 1000).toLocaleTimeString("en-GB");
    item.append(clock, text);
    return item;
  });
  $("events").replaceChildren(...items);
}

function findPrimary(nodes) {
  return nodes.find(({ fault, report }) => report?.role === "primary" && !fault);
}

function headline({ nodes, sent }) {
  if (!sent) return "The nodes are starting";
  const primary = findPrimary(nodes);
  if (!primary) return "No primary: two connected nodes can elect one";
  const agree = nodes.every(({ report }) => report && report.expected - report.found <= lost);
  return `${primary.name} is the primary${agree ? ", and all nodes agree" : ""}`;
}

async function refresh() {
  let state;
  try {
    state = await (await fetch("/state")).json();
  } catch {
    $("headline").textContent = "The demonstration has stopped";
    return;
  }
  const report = findPrimary(state.nodes)?.report;
  if (report) {
    lost = report.expected - report.found;
    $("twice").textContent = format(report.twice);
  }
  $("lost").textContent = format(lost);
  for (const name of ["sent", "acknowledged", "pending", "refused", "unknown"]) $(name).textContent = format(state[name]);
  for (const node of state.nodes) showNode(node, state.waiting[node.name] ?? 0);
  if (state.last_fault) showLastFault(state.last_fault);
  showChart(state);
  showEvents(state);
  $("headline").textContent = headline(state);
}

setInterval(refresh, REFRESH);
refresh();
