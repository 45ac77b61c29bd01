/** Refuses unknown options, because a call that silently lacks its id or its limit does harm. */

/** The names of a method's options. The compiler checks that such a list is complete. */
export type OptionNames<Options> = Record<keyof Options, true>;

/** Throws a `TypeError` for an option that is not `known`. `instead` has hints for some names. */
export function checkOptions(
  method: string,
  options: object,
  known: Record<string, true>,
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
