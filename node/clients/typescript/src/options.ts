/**
 * Refuses unknown options, because a call that silently lacks its id or its limit does harm.
 *
 * It also checks their types. A call carries its options as text, so the node cannot do that.
 */

/** What `typeof` may say of a value. The code that reads an `other` checks it. */
export type OptionType =
  | "string"
  | "number"
  | "boolean"
  | "function"
  | "number or string"
  | "string or function"
  | "other";

/** The options of a method, with their types. The compiler checks that such a list is complete. */
export type OptionTypes<Options> = Record<keyof Options, OptionType>;

/** Throws a `TypeError` for an option that is not `known`, or that has the wrong type. */
export function checkOptions(
  method: string,
  options: object,
  known: Record<string, OptionType>,
  instead?: ReadonlyMap<string, string>,
): void {
  checkNames(method, options, known, instead);
  checkTypes(options, known);
}

/** Throws a `TypeError` for an option that is not `known`. `instead` has hints for some names. */
export function checkNames(
  method: string,
  options: object,
  known: Record<string, OptionType>,
  instead?: ReadonlyMap<string, string>,
): void {
  if (typeof options !== "object") {
    throw new TypeError(`the options of ${method} are an object, and not a ${typeof options}`);
  }
  for (const name of Object.keys(options)) {
    if (Object.hasOwn(known, name) || Reflect.get(options, name) === undefined) continue;
    const hint = instead?.get(name) ?? `it takes ${Object.keys(known).join(", ")}`;
    throw new TypeError(`${method} has no option "${name}": ${hint}`);
  }
}

/** Throws a `TypeError` for a known option that has the wrong type. Null counts as left out. */
export function checkTypes(options: object, known: Record<string, OptionType>): void {
  for (const name in options) {
    const value: unknown = Reflect.get(options, name);
    if (value !== undefined && value !== null) checkType(name, value, known[name] ?? "other");
  }
}

/** Throws a `TypeError` for an argument that is missing or has the wrong type. */
export function checkType(name: string, value: unknown, type: OptionType): void {
  if (type === "other" || type.includes(typeof value)) return;
  throw new TypeError(`${name} must be a ${type}, not ${value === null ? "null" : typeof value}`);
}
