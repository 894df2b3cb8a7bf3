// What the server cannot do: times in the browser's zone, dialogs, previews of uploads, and live updates.
const INTERVAL_MS = 5000;
const TIMEOUT_MS = 10000;
const IDLE_FACTOR = 20; // a slow server gets this many times its response time as a pause
const MAX_INTERVAL_MS = 30000;
const staleNotice = document.getElementById("stale");
let updatedAt = new Date();
let lastPointerAt = -Infinity;

function showLocalTimes(root) {
  for (const element of root.querySelectorAll("time")) {
    const time = new Date(element.dateTime);
    const now = new Date();
    const options = {hour: "numeric", minute: "2-digit"};
    if ("seconds" in element.dataset) options.second = "2-digit";
    if (time.toDateString() !== now.toDateString()) Object.assign(options, {day: "numeric", month: "short"});
    if (time.getFullYear() !== now.getFullYear()) options.year = "numeric";
    element.textContent = time.toLocaleString(undefined, options);
    element.title = time.toLocaleString(undefined, {dateStyle: "full", timeStyle: "long"});
  }
  return root;
}

async function fetchPage(url, options = {}) {
  const response = await fetch(url, {headers: {"X-Requested-With": "fetch"}, ...options});
  if (response.status === 401) throw new Error("the session has ended; reload the page to log in");
  if (!response.headers.get("Content-Type")?.startsWith("text/html")) throw new Error(`HTTP ${response.status}`);
  const page = showLocalTimes(new DOMParser().parseFromString(await response.text(), "text/html"));
  return {page, ok: response.ok};
}

// Fill an element with a part that is too slow for the page, or that depends on a form.
async function load(target, url, options) {
  target.textContent = "Working…";
  try {
    const {page} = await fetchPage(url, options);
    target.replaceChildren(...(page.querySelector("main") ?? page.body).childNodes);
  } catch (error) {
    target.textContent = `The server has not responded (${error.message}).`;
  }
}

function identify(control) {
  return (control.form ?? control).outerHTML;
}

function replacePart(current, fresh) {
  const focused = current.contains(document.activeElement) && identify(document.activeElement);
  current.replaceWith(fresh);
  [...fresh.querySelectorAll("a, button")].find((control) => identify(control) === focused)?.focus({preventScroll: true});
}

function isUserBusy() {
  // Leave time to click or copy, but not for ever: a forgotten selection must not freeze a wall screen.
  const pause = getSelection().isCollapsed ? 500 : 2 * INTERVAL_MS;
  return document.querySelector("dialog[open]") || performance.now() - lastPointerAt < pause;
}

async function update() {
  const {page, ok} = await fetchPage(document.body.dataset.url, {signal: AbortSignal.timeout(TIMEOUT_MS)});
  if (!ok) throw new Error(page.querySelector("main p")?.textContent ?? "an error");
  if (page.documentElement.dataset.version !== document.documentElement.dataset.version) location.reload();
  if (isUserBusy()) return;
  for (const current of document.querySelectorAll("[data-live]")) {
    const fresh = page.getElementById(current.id); // it may no longer be live, as when a call has ended
    if (fresh && !current.isEqualNode(fresh)) replacePart(current, fresh);
  }
}

async function keepUpdating() {
  const startedAt = performance.now();
  let pause = INTERVAL_MS;
  try {
    if (!document.hidden) {
      await update();
      updatedAt = new Date();
      staleNotice.hidden = true;
      pause = Math.min(MAX_INTERVAL_MS, Math.max(pause, IDLE_FACTOR * (performance.now() - startedAt)));
    }
  } catch (error) {
    staleNotice.textContent = `No update from this node since ${updatedAt.toLocaleTimeString()} (${error.message}).`;
    staleNotice.hidden = false;
  }
  setTimeout(keepUpdating, pause);
}

addEventListener("click", ({target}) => {
  const opener = target.closest("[data-opens]");
  if (opener) document.getElementById(opener.dataset.opens).showModal();
  target.closest("[data-closes]")?.closest("dialog").close();
});

addEventListener("submit", (event) => {
  const form = event.target;
  if (form.dataset.confirm && !confirm(form.dataset.confirm)) {
    event.preventDefault();
  } else if (event.submitter?.name === "preview") { // the file stays selected for the import
    event.preventDefault();
    load(form.querySelector("output"), form.action, {method: "POST", body: new FormData(form, event.submitter)});
  } else if (form.method === "post") { // a double click must not set two passwords
    if (form.ariaBusy) event.preventDefault();
    form.ariaBusy = "true";
  }
});

addEventListener("change", ({target}) => target.form?.querySelector("output")?.replaceChildren());
addEventListener("pageshow", () => document.querySelectorAll("[aria-busy]").forEach((form) => (form.ariaBusy = null)));
addEventListener("pointerdown", () => (lastPointerAt = performance.now()));
addEventListener("keydown", (event) => {
  const search = document.querySelector(".find input");
  if (search && event.key === "/" && !event.target.closest("input, select, dialog")) {
    event.preventDefault();
    search.select();
  }
});

showLocalTimes(document);
// After a POST, a reload then shows the page and does not repeat the change.
if (document.body.dataset.url) history.replaceState(null, "", document.body.dataset.url + location.hash);
document.querySelector("dialog[data-failed]")?.showModal();
document.querySelector("[aria-invalid]")?.focus();
for (const part of document.querySelectorAll("[data-load]")) load(part, part.dataset.load);
if (document.querySelector("[data-live]")) setTimeout(keepUpdating, INTERVAL_MS);
