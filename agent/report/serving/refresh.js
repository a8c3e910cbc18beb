
// Keeps the status page current, and says so in the headline when it cannot.
// Only what has changed is replaced, so that the reader's place, focus and selection stay.

const REFRESH_MS = 10_000;
const RETRY_MS = 3_000;
const TIMEOUT_MS = 20_000;
// An all-clear lasts this long after the cycle that gave it. A cycle is due every ten seconds.
const ALL_CLEAR_MS = 45_000;

const root = document.documentElement;
const headline = () => document.getElementById("headline");
const hasStatus = () => document.querySelector("section") !== null;
const since = (moment) => Math.abs(Date.now() - moment);
let receivedAt = Date.now();
let askedAt = Date.now();
let isAsking = false;

function markOld(why) {
  const text = hasStatus() ? `This page is out of date. ${why}` : why;
  if (headline().textContent !== text) headline().textContent = text;
  headline().className = "bad";
  root.classList.add("old");
  document.title = `Out of date · ${document.querySelector("h1").textContent} · Joinery`;
}

function endOldAllClear() {
  const age = since(receivedAt) + 1000 * headline().dataset.cycleAge;
  if (headline().className === "good" && age > ALL_CLEAR_MS) markOld("The daemon has reported no new cycle.");
}

async function refresh() {
  let answer, text;
  try {
    answer = await fetch(location.pathname, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await answer.text();
  } catch {
    return markOld("The daemon does not respond, or the tunnel to it is down.");
  }
  const page = new DOMParser().parseFromString(text, "text/html");
  const said = page.getElementById("headline");
  if (!answer.ok || !said) return markOld(said?.textContent ?? `The response was ${answer.status}: ${text.slice(0, 100)}`);
  if (frameOf(page) !== frameOf(document)) return location.reload(); // Joinery has been upgraded
  patchChildren(document.body, page.body);
  document.title = page.title;
  root.classList.remove("old");
  receivedAt = Date.now();
  endOldAllClear();
}

function frameOf(page) {
  return page.getElementById("style")?.textContent + page.getElementById("script")?.textContent;
}

function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (shown instanceof CharacterData) return patchText(shown, wanted.data);
  for (const name of shown.getAttributeNames()) {
    if (name !== "open" && !wanted.hasAttribute(name)) shown.removeAttribute(name); // the reader opens <details>
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  patchChildren(shown, wanted);
}

// Replaces only the part between the common beginning and the common end, because a selection survives outside it.
function patchText(shown, text) {
  const old = shown.data;
  const shorter = Math.min(old.length, text.length);
  let start = 0;
  let end = 0;
  while (start < shorter && old[start] === text[start]) start++;
  while (end < shorter - start && old.at(-1 - end) === text.at(-1 - end)) end++;
  shown.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}

// Whitespace belongs to the element after it. Matched by its order, it would displace every element behind one that has gone.
function keyOf(node) {
  if (node instanceof Text && !node.data.trim() && node.nextSibling) return `before ${keyOf(node.nextSibling)}`;
  return `${node.nodeName} ${node.id || node.dataset?.key || ""}`;
}

function patchChildren(shown, wanted) {
  const unused = new Map();
  for (const node of [...shown.childNodes].reverse()) {
    if (!unused.has(keyOf(node))) unused.set(keyOf(node), []);
    unused.get(keyOf(node)).push(node);
  }
  const children = [...wanted.childNodes].map((node) => {
    const match = unused.get(keyOf(node))?.pop();
    if (match) patch(match, node);
    return match ?? node;
  });
  for (const node of [...unused.values()].flat()) node.remove();

  // A node that is moved loses its focus and selection, so the others are moved around it.
  const inUse = [document.activeElement, getSelection().anchorNode, getSelection().focusNode];
  let next = shown.firstChild;
  for (const node of children) {
    const isAhead = () => next?.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING;
    if (node === next || (inUse.some((one) => node.contains(one)) && isAhead())) next = node.nextSibling;
    else shown.insertBefore(node, next);
  }
}

// Timers stand still while a laptop sleeps, and are slow in a hidden tab. So the wall clock says what is due.
async function tick() {
  if (!document.hidden) endOldAllClear();
  const isWaiting = root.classList.contains("old") || !hasStatus();
  if (isAsking || since(askedAt) < (isWaiting ? RETRY_MS : REFRESH_MS)) return;
  isAsking = true;
  try {
    await refresh();
  } finally {
    isAsking = false;
    askedAt = Date.now();
  }
}

setInterval(tick, 1000);
document.addEventListener("visibilitychange", tick);
