// Live updates and copy buttons. Every page also works without this script.
"use strict";

const UPDATE_INTERVAL_MS = 4000;
/** The shorter interval of the page of rollouts, many of which take only seconds. */
const ROLLOUT_INTERVAL_MS = 1500;
const PREVIEW_INTERVAL_MS = 500;
const REQUEST_TIMEOUT_MS = 30000;
/** The time after a form's submission in which another click counts as part of a double click. */
const DOUBLE_CLICK_MS = 3000;
/** The pause in typing after which a form's command is fetched again. */
const TYPING_PAUSE_MS = 250;
/** The number of rows at which a search stops continuing by itself. */
const MAX_ANSWER_ROWS = 1000;

/**
 * Fetches a page of the console. Its scripts do not run.
 * @param {string} url
 * @param {URLSearchParams} [form] The form to post.
 * @returns {Promise<Document>}
 */
async function fetchPage(url, form) {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(url, { method: form ? "POST" : "GET", body: form, signal });
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

/**
 * Returns whether replacing an element would take away the user's focus or selection.
 * @param {Element} element
 * @returns {boolean}
 */
function isInUse(element) {
  const selection = getSelection();
  const hasSelection = selection !== null && !selection.isCollapsed && selection.containsNode(element, true);
  return hasSelection || element.contains(document.activeElement);
}

/**
 * Brings an element's children up to date. Unchanged ones stay, so that typed text and loaded parts are kept.
 * @param {Element} shown
 * @param {Element} fresh
 * @returns {void}
 */
function updateChildren(shown, fresh) {
  const wanted = [...fresh.children];
  const keyOf = (/** @type {Element} */ part) => part.getAttribute("data-deferred") ?? part.outerHTML;
  const kept = new Map([...shown.children].map((part) => [keyOf(part), part]));
  const parts = wanted.map((part) => kept.get(keyOf(part)) ?? part);
  const outdated = [...shown.children].filter((part) => !parts.includes(part));
  if (outdated.some(isInUse)) return;
  outdated.forEach((part) => part.remove());
  parts.forEach((part, at) => {
    if (shown.children[at] !== part) shown.insertBefore(part, shown.children[at] ?? null);
  });
}

/**
 * Fetches this page again every few seconds while the switch is on.
 * @param {HTMLInputElement} toggle
 * @returns {Promise<void>}
 */
async function keepUpdating(toggle) {
  const label = toggle.nextSibling;
  const interval = location.pathname.endsWith("/rollouts") ? ROLLOUT_INTERVAL_MS : UPDATE_INTERVAL_MS;
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, interval));
    if (!toggle.checked || document.hidden) continue;
    const page = await fetchPage(location.href).catch(() => null);
    // The session has ended, so the server answered with the sign-in form.
    if (page?.querySelector(".sign-in")) return location.reload();
    if (label) label.textContent = page?.getElementById("content") ? " Live updates" : " The node does not answer";
    for (const id of ["banner", "content"]) {
      const [shown, fresh] = [document.getElementById(id), page?.getElementById(id)];
      if (shown && fresh) updateChildren(shown, fresh);
    }
    await Promise.all([...document.querySelectorAll(".answer")].map(continueSearch));
  }
}

/**
 * @param {HTMLFormElement} form
 * @returns {URLSearchParams}
 */
function inputOf(form) {
  return new URLSearchParams([...new FormData(form)].map(([name, value]) => [name, String(value)]));
}

/**
 * Follows a form's running preview to its end. After a failure, the form's own button continues it.
 * @param {HTMLFormElement} form
 * @returns {Promise<void>}
 */
async function followPreview(form) {
  const [shown, id] = [document.querySelector(".preview"), form.elements.namedItem("previewId")];
  if (!shown || !(id instanceof HTMLInputElement)) return;
  const input = inputOf(form);
  input.set("intent", "preview");
  shown.setAttribute("aria-busy", "true");
  const submitted = new AbortController();
  // A late question about the old policy would replace the preview of the new one.
  form.addEventListener("submit", () => submitted.abort());
  while (id.value) {
    await new Promise((resolve) => setTimeout(resolve, PREVIEW_INTERVAL_MS));
    const page = submitted.signal.aborted ? null : await fetchPage(form.action, input).catch(() => null);
    const fresh = page?.querySelector(".preview");
    if (!page || !fresh) {
      shown.prepend(...(page?.querySelectorAll("#content .notice.bad") ?? []));
      break;
    }
    shown.replaceChildren(...fresh.children);
    id.value = page.querySelector("[name=previewId]")?.getAttribute("value") ?? "";
  }
  shown.removeAttribute("aria-busy");
}

/**
 * Keeps the equivalent command in step with a form's input.
 * @param {HTMLFormElement} form
 * @returns {void}
 */
function followInput(form) {
  const [details, output] = [form.querySelector("details"), form.querySelector("[data-command]")];
  if (!details || !output) return;
  let latest = 0;
  const update = async () => {
    const current = ++latest;
    output.setAttribute("aria-busy", "true");
    await new Promise((resolve) => setTimeout(resolve, TYPING_PAUSE_MS));
    if (current !== latest || !details.open) return;
    const input = inputOf(form);
    // A command never contains a password, so none is sent.
    form.querySelectorAll("[type=password]").forEach((field) => input.delete(field.getAttribute("name") ?? ""));
    input.set("intent", "command");
    const fresh = (await fetchPage(form.action, input).catch(() => null))?.querySelector("[data-command]");
    if (current !== latest || !fresh) return;
    output.replaceChildren(...fresh.children);
    output.removeAttribute("aria-busy");
  };
  form.addEventListener("input", update);
  details.addEventListener("toggle", update);
}

/**
 * Drops the second submission of a double click. The node would refuse it, but its answer would replace the first one,
 * which may hold a secret that is shown only once.
 * @param {HTMLFormElement} form
 * @returns {void}
 */
function submitOnce(form) {
  let submittedAt = -Infinity;
  form.addEventListener("submit", (event) => {
    if (event.timeStamp - submittedAt < DOUBLE_CLICK_MS) event.preventDefault();
    else submittedAt = event.timeStamp;
  });
}

/**
 * Follows an unfinished search through its pages, and gathers their rows. After a failure, its link stays.
 * @param {Element} answer
 * @returns {Promise<void>}
 */
async function continueSearch(answer) {
  for (;;) {
    const [next, rows] = [answer.querySelector(".pager a"), answer.querySelectorAll("tbody tr")];
    if (!(next instanceof HTMLAnchorElement) || rows.length >= MAX_ANSWER_ROWS) return;
    const fresh = (await fetchPage(next.href).catch(() => null))?.querySelector(".answer");
    if (!fresh) return;
    const table = answer.querySelector("table");
    table?.tBodies[0].append(...fresh.querySelectorAll("tbody tr"));
    if (table) fresh.querySelector("table, .empty")?.replaceWith(table);
    answer.replaceChildren(...fresh.children);
  }
}

document.querySelectorAll(".answer").forEach(continueSearch);

document.addEventListener("click", async ({ target }) => {
  const text = target instanceof HTMLElement && target.matches("[data-copy]") && target.previousElementSibling;
  if (!text) return;
  try {
    await navigator.clipboard.writeText(text.textContent ?? "");
    target.textContent = "Copied";
    setTimeout(() => (target.textContent = "Copy"), 1500);
  } catch {
    // The browser forbids it, so leave the text ready for the user's own copy command.
    getSelection()?.selectAllChildren(text);
  }
});

document.querySelectorAll("[data-deferred]").forEach(async (placeholder) => {
  const page = await fetchPage(placeholder.getAttribute("data-deferred") ?? "").catch(() => null);
  const content = page?.getElementById("content");
  if (content) placeholder.replaceChildren(...content.children);
});

for (const form of document.forms) {
  if (form.matches("[data-submit]")) form.submit();
  if (form.matches(".editor")) submitOnce(form);
  followInput(form);
  followPreview(form);
}

const live = document.getElementById("live");
if (live instanceof HTMLInputElement) keepUpdating(live);

// A confirmation belongs to one change, so it must not return with a reload or a shared link.
if (/[?&]done=/.test(location.search)) history.replaceState(null, "", location.href.replace(/[?&]done=[^&#]*/, ""));
