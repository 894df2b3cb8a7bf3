// Keeps the status page current by replacing its parts with freshly rendered ones. The page also works without this.
const INTERVAL_MS = 5000;
const TIMEOUT_MS = 10000;
const IDLE_FACTOR = 20; // a slow server gets this many times its response time as a pause
const MAX_INTERVAL_MS = 30000;
const CONTROLS = "a, button";
const staleNotice = document.getElementById("stale");
let updatedAt = new Date();
let lastPointerAt = -Infinity;

function identify(control) {
  return (control.form ?? control).outerHTML;
}

function replacePart(current, fresh) {
  const focused = current.contains(document.activeElement) && identify(document.activeElement);
  current.replaceWith(fresh);
  [...fresh.querySelectorAll(CONTROLS)].find((control) => identify(control) === focused)?.focus({preventScroll: true});
}

async function fetchPage() {
  // Searches and the phone list are costly, so only their header is refreshed.
  const query = document.getElementById("overview") ? "" : "?header";
  const response = await fetch(location.origin + location.pathname + query, {signal: AbortSignal.timeout(TIMEOUT_MS)});
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

function show(page) {
  if (page.documentElement.dataset.version !== document.documentElement.dataset.version) {
    location.reload(); // after an upgrade, for the new style sheet and script
    return;
  }
  // Leave time to click or copy, but not for ever: a forgotten selection must not freeze a wall screen.
  if (performance.now() - lastPointerAt < (getSelection().isCollapsed ? 500 : 2 * INTERVAL_MS)) return;
  for (const fresh of page.querySelectorAll("#header, #overview")) replacePart(document.getElementById(fresh.id), fresh);
}

async function refresh() {
  const startedAt = performance.now();
  let pause = INTERVAL_MS;
  try {
    if (!document.hidden) {
      show(await fetchPage());
      updatedAt = new Date();
      staleNotice.hidden = true;
      pause = Math.min(MAX_INTERVAL_MS, Math.max(pause, IDLE_FACTOR * (performance.now() - startedAt)));
    }
  } catch (error) {
    staleNotice.textContent = `No update from this node since ${updatedAt.toLocaleString()} (${error.message}). Retrying.`;
    staleNotice.hidden = false;
  }
  setTimeout(refresh, pause);
}

addEventListener("pointerdown", () => (lastPointerAt = performance.now()));
setTimeout(refresh, INTERVAL_MS);
