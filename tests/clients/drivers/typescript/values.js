/** The values of the driver protocol, and how they map to those of the client. */

import { JobFailed, json, RolecastError } from "../../../../node/clients/typescript/dist/index.js";

const LITERAL_BYTES_MAX = 16 * 1024;
const DURATIONS = new Set([
  ...["patience", "timeout", "lease", "deadline", "alive", "time_limit", "seconds"],
  ...["keep", "delay", "older", "since", "valid_for", "back_off", "keep_results", "every"],
]);
/** The keys of these objects are data, and not the names of fields. */
const VERBATIM = new Set(["headers", "roles"]);

const handles = new Map();

/** Keeps an object for later steps. */
export function handleOf(value) {
  handles.set(handles.size + 1, value);
  return { handle: handles.size };
}

/** Converts a step's arguments to the client's names, units and payloads. */
export function argumentsOf(step) {
  const converted = {};
  for (const [name, value] of Object.entries(step)) {
    if (name === "on") converted.on = handles.get(value);
    else if (name === "payload") converted.payload = payloadOf(value);
    else if (name === "json") converted.payload = typeof value === "string" ? json(value) : value;
    else if (name === "messages") converted.messages = value.map(messageOf);
    else converted[camelCase(name)] = DURATIONS.has(name) ? durationOf(value) : value;
  }
  return converted;
}

/** Converts a result of the client to the protocol's JSON. */
export function describe(value) {
  if (Array.isArray(value)) return value.map(describe);
  if (value instanceof Error) return describeError(value);
  if (value instanceof Date) return value.getTime() / 1000;
  if (typeof value !== "object" || value === null) return value ?? null;
  const described = {};
  for (const [name, field] of Object.entries(value)) {
    described[snakeCase(name)] = VERBATIM.has(name) ? field : describe(field);
  }
  for (const name of ["dueIn", "every", "keep", "timeout"]) {
    if (value[`${name}Ms`] !== undefined) described[snakeCase(name)] = value[`${name}Ms`] / 1000;
  }
  if (value.backOffMs) described.back_off = value.backOffMs.map((ms) => ms / 1000);
  if (value.scheduledFor) described.scheduled_for = describe(value.scheduledFor);
  if (value.event === "message") {
    Object.assign(described, handleOf(value), { is_request: value.isRequest });
  }
  if (value.payload instanceof Uint8Array) {
    described.payload = describePayload(value.payload);
    if (typeof described.payload === "string") described.json = jsonOrNull(value);
  }
  return described;
}

/** Converts what a call has thrown to the protocol's JSON. */
export function describeError(error) {
  if (!(error instanceof RolecastError)) {
    if (error.name === "AbortError") return { kind: "cancelled" };
    return { kind: "other", detail: error.stack };
  }
  const { type, status, message: detail, reason, attempts, node } = error;
  let kind = error.mayHaveArrived ? "may-have-arrived" : "not-sent";
  if (error instanceof JobFailed) kind = "job-failed";
  return { kind, type, status, detail, reason, attempts, node, outcomes: describe(error.outcomes) };
}

/** Converts received bytes to the protocol's JSON. */
export function describePayload(payload) {
  const bytes = Buffer.from(payload.buffer, payload.byteOffset, payload.length);
  if (bytes.length > LITERAL_BYTES_MAX) {
    return { [bytes.equals(generate(bytes.length)) ? "generated" : "damaged"]: bytes.length };
  }
  const text = bytes.toString();
  return bytes.equals(Buffer.from(text)) ? text : { hex: bytes.toString("hex") };
}

/** Converts `send-many` or `at_once` to `sendMany` or `atOnce`. */
export function camelCase(name) {
  return name.replace(/[-_](.)/g, (_, letter) => letter.toUpperCase());
}

function snakeCase(name) {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

function durationOf(value) {
  if (Array.isArray(value)) return value.map(durationOf);
  return typeof value === "number" ? value * 1000 : value;
}

function messageOf(message) {
  return typeof message === "string" ? message : argumentsOf(message);
}

function payloadOf(payload) {
  if (typeof payload === "string") return payload;
  if ("hex" in payload) return Buffer.from(payload.hex, "hex");
  if ("streamed" in payload) return new Response(generate(payload.streamed)).body;
  return generate(payload.generated);
}

function jsonOrNull(received) {
  try {
    return received.json();
  } catch {
    return null;
  }
}

function generate(length) {
  const period = Uint8Array.from({ length: 251 }, (_, index) => index);
  return Buffer.alloc(length, period);
}
