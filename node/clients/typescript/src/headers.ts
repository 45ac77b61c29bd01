/** The headers of messages and jobs, and the filters on them. */

import { malformed } from "./errors.js";

/** The headers of a message or a job. Received names are in lower case. */
export type MessageHeaders = Readonly<Record<string, string>>;

const HEADERS_MAX = 32;
const BYTES_MAX = 8 * 1024;
const NAME = /^[-!#$%&'*+.^_`|~0-9A-Za-z]+$/;
const NOT_TEXT = /[\p{Cc}\p{Cs}]/u;

type Header = [name: string, value: string];

/**
 * Checks headers, and lists them with their names in lower case.
 *
 * JSON gets its `content-type`, unless the caller has set one or left no room for it.
 */
export function listHeaders(
  headers: MessageHeaders | undefined,
  isJson: boolean,
  group?: string,
): Header[] {
  const list = checkedEntries(headers ?? {}).map(
    ([name, value]): Header => [name.toLowerCase(), value],
  );
  const names = new Set(list.map(([name]) => name));
  if (names.size < list.length) throw malformed("two headers have the same name");
  if (!fits(list)) {
    throw malformed(`a message has at most ${HEADERS_MAX} headers of ${BYTES_MAX} bytes in total`);
  }
  if (!isJson || names.has("content-type")) return list;
  const typed: Header[] = [...list, ["content-type", "application/json"]];
  // The node stores the group of a kept message as a header, which counts towards the limits.
  return fits(group === undefined ? typed : [...typed, ["rolecast-group", group]]) ? typed : list;
}

/** Checks a filter, and returns the values of the parameter `where`. */
export function conditionsOf(where: MessageHeaders | undefined): string[] {
  return checkedEntries(where ?? {}).map(([name, value]) => `${name}=${value}`);
}

function checkedEntries(headers: MessageHeaders): Header[] {
  // A `Map` or a `Headers` has no entries of its own, and would silently count as empty.
  if (typeof headers !== "object" || Symbol.iterator in headers) {
    throw new TypeError('headers and filters are plain objects, such as { region: "eu" }');
  }
  const entries = Object.entries(headers);
  for (const [name, value] of entries) {
    if (!NAME.test(name)) {
      throw malformed(`${JSON.stringify(name)} is not a header name: use letters, digits and "-"`);
    }
    if (typeof value !== "string" || NOT_TEXT.test(value)) {
      throw malformed(`the value of the header ${name} must be text without control characters`);
    }
  }
  return entries;
}

function fits(headers: Header[]): boolean {
  const bytes = new TextEncoder().encode(headers.flat().join(""));
  return headers.length <= HEADERS_MAX && bytes.length <= BYTES_MAX;
}
