// Updates the page in place, so that the scroll position, the filter, the focus, a selection and a click survive.
"use strict";

const INTERVAL = 3000;
// How many updates may be left out while a button is down.
const MAX_SKIPS = 3;

const topOf = (element) => element.getBoundingClientRect().top;
const keyOf = (node) => `${node.nodeName} ${node.dataset?.key ?? node.id ?? ""}`;

function isInUse(node) {
  // The state of the store must never be held back.
  if (node.parentElement.closest("#status, #read")) return false;
  const selection = getSelection();
  return node.contains(document.activeElement) || (!selection.isCollapsed && selection.containsNode(node, true));
}

function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (isInUse(old)) old.parentElement.classList.add("gone");
    else old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  updateChildren(old, fresh);
}

// Each old child is reused for the next fresh one with its key. One that is in use is neither moved nor removed.
function updateChildren(old, fresh) {
  const childrenOf = (parent) => [...(parent.nodeName === "TBODY" ? parent.children : parent.childNodes)];
  const spare = Map.groupBy(childrenOf(old), keyOf);
  const wanted = childrenOf(fresh).map((child) => {
    const match = spare.get(keyOf(child))?.shift();
    if (match) update(match, child);
    return match ?? child;
  });
  for (const child of [...spare.values()].flat()) {
    if (isInUse(child)) child.classList?.add("gone");
    else child.remove();
  }
  const isWanted = new Set(wanted);
  let previous = null;
  for (const child of wanted) {
    let next = previous ? previous.nextSibling : old.firstChild;
    while (next && !isWanted.has(next)) next = next.nextSibling;
    if (child !== next && !(child.parentNode === old && isInUse(child))) old.insertBefore(child, next);
    previous = child;
  }
}

// Rows come and go above the reader. Scrolls by as much as most of the visible ones have moved.
function keepingPlace(change) {
  const isVisible = (row) => scrollY > 0 && topOf(row) > 0 && topOf(row) < innerHeight;
  const tops = [...document.querySelectorAll("[data-key]")].filter(isVisible).map((row) => [row, topOf(row)]);
  change();
  const moves = tops.filter(([row]) => row.isConnected).map(([row, top]) => topOf(row) - top);
  scrollBy(0, moves.sort((a, b) => a - b)[moves.length >> 1] ?? 0);
}

let skips = 0;

async function refresh() {
  const offline = document.getElementById("offline");
  try {
    // Not `location.href`, because `fetch` refuses an address with a password.
    const address = location.origin + location.pathname + location.search;
    const response = await fetch(address, { signal: AbortSignal.timeout(10000) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    // An error page lacks these parts, which throws.
    const parts = [...document.querySelectorAll("[data-live]")];
    const fresh = parts.map((part) => page.getElementById(part.id).cloneNode(true));
    // A click is lost if its link moves away from the pointer.
    skips = document.querySelector(":active") && skips < MAX_SKIPS ? skips + 1 : 0;
    if (!skips) {
      keepingPlace(() => {
        parts.forEach((part, at) => update(part, fresh[at]));
        offline.hidden = true;
      });
      document.title = page.title;
    }
  } catch {
    const name = document.querySelector("#outage h1")?.textContent;
    document.title = ["No answer", name, "Leasehold"].filter(Boolean).join(" · ");
    keepingPlace(() => (offline.hidden = false));
  }
  setTimeout(refresh, INTERVAL);
}

setTimeout(refresh, INTERVAL);
