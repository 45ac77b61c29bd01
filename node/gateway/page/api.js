// Requests to the node, the token, polling, and the status line that says whether the page is live.

import { byId, fieldById, say } from "./dom.js";
import { timeOfDay } from "./format.js";
import { mesh } from "./state.js";

export const MEMBERS_MS = 5_000;
export const QUEUES_MS = 2_000;

/** After an answer, events wait this long, so that a burst of them costs few requests. */
export const CALM_MS = 300;
export const RETRY_MS = 2_000;
/** A node that says nothing for so long is taken to be unreachable. */
const PATIENCE_MS = 8_000;

/** The node's root as the browser sees it. A proxy may serve the page at `/mesh/`. */
const BASE_PATH = location.pathname;
/** Nodes behind one proxy share an origin, and must not get each other's tokens. */
const TOKEN_KEY = `rolecast-token ${BASE_PATH}`;

/** An answer that says what is wrong. */
export class Problem extends Error {
  /**
   * @param {number} status
   * @param {{ title?: string, detail?: string, may_have_arrived?: boolean }} body
   */
  constructor(status, { title, detail, may_have_arrived } = {}) {
    super(detail || title || `A proxy answers with status ${status} in place of the node`);
    this.status = status;
    this.isFromNode = Boolean(detail || title);
    this.mayHaveArrived = may_have_arrived;
  }
}

/**
 * Asks the node for a path below its root. Without a token that it accepts, asks the reader for one first, and then goes on.
 * @param {string} path
 * @param {RequestInit} options
 * @returns {Promise<Response>}
 */
export async function call(path, options = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const signal = options.signal ?? AbortSignal.timeout(PATIENCE_MS);
  const response = await fetch(location.origin + BASE_PATH + path, { cache: "no-store", ...options, headers, signal });
  if (response.status === 401) {
    // Another request may have brought a better token while this one was in flight.
    if (token === sessionStorage.getItem(TOKEN_KEY)) await tokenFromReader(token !== null);
    return call(path, options);
  }
  if (!response.ok) throw new Problem(response.status, await response.json().catch(() => ({})));
  return response;
}

/** @param {string} path */
export const read = async (path) => (await call(path)).json();

/**
 * Reads a source for a table, and records in `mesh.errors` whether that has failed. Then it returns null.
 * The node logs each refusal, so a source that the token may not see is requested only once.
 * @param {Source} source
 * @param {string} path
 */
export async function load(source, path) {
  if (mesh.errors.get(source)?.status === 403) return null;
  try {
    const answer = await read(path);
    mesh.errors.set(source, null);
    return answer;
  } catch (error) {
    mesh.errors.set(source, error);
    return null;
  }
}

/**
 * What a section says when its source is not up to date, or else an empty text.
 * @param {Source} source
 */
export function sourceNote(source) {
  const error = mesh.errors.get(source);
  if (error === null) return "";
  if (error === undefined) return "Loading.";
  if (error.status === 403) return `This token may not see the ${source}.`;
  return `The ${source} are not up to date: ${error.isFromNode ? error.message : "the node did not answer"}.`;
}

/**
 * Yields the server-sent events that each chunk of a response completes, unparsed, so that a reader can discard them cheaply.
 * It searches each chunk once, however long an event is.
 * @param {Response} response
 * @returns {AsyncGenerator<string[]>}
 */
export async function* eventBlocks(response) {
  const reader = /** @type {ReadableStream} */ (response.body).getReader();
  const decoder = new TextDecoder();
  let rest = "";
  let newline = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const blocks = (newline + decoder.decode(chunk.value, { stream: true })).split("\n\n");
    const open = blocks.pop() ?? "";
    if (blocks.length) {
      blocks[0] = rest + blocks[0];
      rest = "";
    }
    // The chunk may end between the two newlines that end an event.
    newline = open.endsWith("\n") ? "\n" : "";
    rest += newline ? open.slice(0, -1) : open;
    yield blocks;
  }
}

/**
 * The name of an event. A keep-alive comment has none.
 * @param {string} block
 */
export const eventName = (block) => /^event: ?(.*)/m.exec(block)?.[1];

/**
 * The data of an event, which the node writes as JSON on one line.
 * @param {string} block
 */
export const eventData = (block) => JSON.parse(/(?:^|\n)data:([^\n]*)/.exec(block)?.[1] ?? "");

export function forgetToken() {
  sessionStorage.removeItem(TOKEN_KEY);
  location.reload();
}

/** @type {Promise<void> | null} */
let tokenAsked = null;

function tokenFromReader(wasRefused) {
  tokenAsked ??= new Promise((resolve) => {
    showAccess(true);
    byId("refused").hidden = !wasRefused;
    say(byId("refused"), wasRefused ? "The node does not accept this token." : "");
    byId("access").onsubmit = (submit) => {
      submit.preventDefault();
      sessionStorage.setItem(TOKEN_KEY, fieldById("token").value.trim());
      fieldById("token").value = "";
      mesh.errors.clear();
      showAccess(false);
      tokenAsked = null;
      resolve();
    };
  });
  return tokenAsked;
}

function showAccess(isAsked) {
  byId("access").hidden = !isAsked;
  byId("main").hidden = isAsked;
  byId("troubles").hidden = isAsked;
  showStatus();
  if (isAsked) byId("token").focus();
}

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** A page that nobody sees asks for nothing. */
async function seen() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/** @type {Map<string, () => void>} */
const wakers = new Map();

/**
 * Runs `task` again and again. The task may return the time until its next run.
 * @param {string} name
 * @param {() => Promise<number | void>} task
 * @param {number} interval_ms
 */
export async function poll(name, task, interval_ms) {
  let isDue = false;
  let wake = () => {};
  wakers.set(name, () => {
    isDue = true;
    wake();
  });
  for (;;) {
    await seen();
    isDue = false;
    const wait_ms = Number((await task().catch(console.error)) ?? interval_ms);
    await pause(CALM_MS);
    if (isDue) continue;
    await new Promise((resolve) => {
      wake = () => resolve(null);
      setTimeout(resolve, wait_ms - CALM_MS);
    });
  }
}

/**
 * Makes these polls run soon.
 * @param {...string} names
 */
export function pollSoon(...names) {
  for (const name of names) wakers.get(name)?.();
}

/**
 * The node sends some lists only whole, so the page requests a long one less often.
 * @param {number} rows
 * @param {number} least_ms
 */
export const intervalFor = (rows, least_ms) => Math.min(Math.max(least_ms, rows * 5), 15_000);

/**
 * The last request for the members: when it began, why it failed if it did, and when the failures began.
 * @type {{ askedAt: number, error: RequestError | null, failsSince: number | null }}
 */
export const contact = { askedAt: 0, error: null, failsSince: null };
/**
 * The stream of events is `connecting`, `live`, `silent` or `broken`, and has been so `since` a time.
 * @type {{ state: string, since: number, heardAt: number, error: RequestError | null }}
 */
export const feed = { state: "connecting", since: Date.now(), heardAt: Date.now(), error: null };

/**
 * @param {string} state
 * @param {RequestError | null} error
 */
export function setFeed(state, error = null) {
  if (state !== feed.state) Object.assign(feed, { state, since: Date.now() });
  feed.error = error;
  showStatus();
}

/** The style and the text of the status line. The page is live only while requests are answered and events arrive. */
function statusLine() {
  const stale = "What you see is from before. Trying again.";
  const { error, failsSince, askedAt } = contact;
  if (!byId("access").hidden) return ["", ""];
  if (error?.isFromNode) return ["bad", `The node refuses: ${error.message}`];
  if (error instanceof Problem) return ["bad", `${error.message}. ${stale}`];
  if (error) return ["bad", `This node has not answered since ${timeOfDay(failsSince ?? askedAt)}. ${stale}`];
  if (feed.state === "live") return ["good", "Live"];
  if (feed.state === "connecting") return ["", "Connecting"];
  // Only an answer to a later request shows that the fault is the stream's, and not the node's.
  if (askedAt < feed.since)
    return ["bad", `Nothing has come from this node since ${timeOfDay(feed.heardAt)}. ${stale}`];
  const why =
    feed.state === "silent"
      ? "A proxy may be buffering them; for nginx, set proxy_buffering off."
      : `${feed.error instanceof Problem ? feed.error.message : "Their stream breaks off"}.`;
  return ["warning", `The node answers, but no events arrive. ${why} The tables are refreshed every few seconds.`];
}

/** Screen readers hear of the status only when it changes. */
function showStatus() {
  const [style, text] = statusLine();
  byId("change-token").hidden = sessionStorage.getItem(TOKEN_KEY) === null || !byId("access").hidden;
  byId("status").className = style;
  say(byId("status"), text);
  say(byId("events-state"), feed.state === "silent" || feed.state === "broken" ? "interrupted, trying again" : "");
}

/**
 * @param {number} askedAt
 * @param {RequestError | null} error
 */
export function noteContact(askedAt, error) {
  Object.assign(contact, { askedAt, error, failsSince: error ? (contact.failsSince ?? askedAt) : null });
  showStatus();
}
