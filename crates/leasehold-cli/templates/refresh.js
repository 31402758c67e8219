// Replaces the parts of the page that have changed. The scroll position, the filter and the focus stay.
"use strict";

const INTERVAL = 3000;

const links = (root) => [...root.querySelectorAll("a")];
const topOf = (element) => element.getBoundingClientRect().top;

function replace(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  const focused = old.contains(document.activeElement) && document.activeElement.href;
  old.replaceWith(fresh);
  links(fresh).find((link) => link.href === focused)?.focus({ preventScroll: true });
}

// Rows come and go above the reader. Scrolls by as much as most of the visible ones have moved.
function keepingPlace(change) {
  const key = (link) => link.closest("[id]")?.id + link.href;
  const visible = links(document).filter((link) => scrollY > 0 && topOf(link) > 0 && topOf(link) < innerHeight);
  const tops = new Map(visible.map((link) => [key(link), topOf(link)]));
  change();
  const moves = links(document).filter((link) => tops.has(key(link))).map((link) => topOf(link) - tops.get(key(link)));
  scrollBy(0, moves.sort((a, b) => a - b)[moves.length >> 1] ?? 0);
}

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
    keepingPlace(() => parts.forEach((part, at) => replace(part, fresh[at])));
    document.title = page.title;
    offline.hidden = true;
  } catch {
    document.title = "No answer · Leasehold";
    offline.hidden = false;
  }
  setTimeout(refresh, INTERVAL);
}

setTimeout(refresh, INTERVAL);
