// Keeps the elements with a `data-live` attribute up to date. Every page also works without this script.
"use strict";

const main = document.getElementById("main");
const RECONNECT_MS = 3000;

// Returns what identifies a node among its siblings. Nodes without a key are matched in order.
function keyOf(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  const isChoice = node.matches("input[type=checkbox], input[type=radio]");
  const own = node.getAttribute("id") ?? node.getAttribute("data-key") ?? (isChoice ? node.value : "");
  return `${node.nodeName} ${own}`;
}

function isSelected(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(node, true);
}

function updateAttributes(old, fresh) {
  const isUsers = (name) => name === "open" && old.nodeName === "DETAILS";
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !isUsers(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value && !isUsers(name)) old.setAttribute(name, value);
  }
}

// Changes `old` in place until it equals `fresh`, so that focus, scroll positions and typed text survive.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  if (old.matches("textarea, select, input:not([type=hidden])")) return;
  updateAttributes(old, fresh);
  const unused = new Map();
  for (const child of old.childNodes) {
    const key = keyOf(child);
    if (!unused.has(key)) unused.set(key, []);
    unused.get(key).push(child);
  }
  const children = [...fresh.childNodes].map((child) => {
    const match = unused.get(keyOf(child))?.shift();
    if (match) update(match, child);
    return match ?? child;
  });
  for (const child of [...unused.values()].flat()) child.remove();
  let next = old.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else old.insertBefore(child, next);
  }
}

function showPage(html) {
  const page = new DOMParser().parseFromString(html, "text/html");
  const focused = document.activeElement;
  for (const old of main.querySelectorAll("[data-live][id]")) {
    const fresh = page.getElementById(old.getAttribute("id"));
    if (fresh && !isSelected(old)) update(old, fresh);
  }
  // Moving a row takes the focus from its controls.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
  return page.getElementById("main").hasAttribute("data-events");
}

function followEvents(address) {
  const problem = document.getElementById("stream-problem");
  const toggle = document.getElementById("stream-toggle");
  let source = null;
  let isPaused = false;
  let isLeaving = false;

  function showProblem(text) {
    const message = text && `This page is not up to date. ${text}`;
    if (problem.textContent !== message) problem.textContent = message;
    problem.hidden = !text;
  }

  // A hidden tab has no stream, so it costs the brokers nothing and holds none of the browser's few connections.
  function connect() {
    source?.close();
    toggle.textContent = isPaused ? "Resume live updates" : "Pause live updates";
    if (isPaused || isLeaving || document.hidden) return;
    source = new EventSource(address);
    let hasResponded = false;
    for (const name of ["page", "problem"]) source.addEventListener(name, () => (hasResponded = true));
    source.addEventListener("page", (event) => {
      showProblem("");
      if (!showPage(JSON.parse(event.data))) {
        isPaused = toggle.hidden = true;
        connect();
      }
    });
    source.addEventListener("problem", (event) => showProblem(JSON.parse(event.data)));
    source.addEventListener("reload", () => {
      source.close();
      const stream = new URL(address, location);
      location.replace(stream.pathname.replace(/\/events$/, "") + stream.searchParams.get("page"));
    });
    source.addEventListener("error", () => {
      // The console ends a stream if it has too many. That is a problem only if the next connection fails.
      if (!hasResponded) showProblem("The console does not respond. Reconnecting…");
      hasResponded = false;
      if (source.readyState === EventSource.CLOSED) setTimeout(connect, RECONNECT_MS);
    });
  }

  toggle.hidden = false;
  toggle.addEventListener("click", () => {
    isPaused = !isPaused;
    connect();
  });
  document.addEventListener("visibilitychange", connect);
  for (const name of ["pagehide", "pageshow"]) {
    addEventListener(name, () => {
      isLeaving = name === "pagehide";
      connect();
    });
  }
}

if (main.dataset.events) followEvents(main.dataset.events);

// The slash key moves the focus to the page's search box.
document.addEventListener("keydown", (event) => {
  const search = main.querySelector("input[type=search]");
  if (event.key !== "/" || event.ctrlKey || event.metaKey || !search) return;
  if (event.target.matches("input, textarea, select")) return;
  event.preventDefault();
  search.select();
  search.focus();
});
