/** Templates that give the spans of many roles one name. */

interface Template {
  text: string;
  /** The texts around its placeholders. */
  literals: string[];
}

/** Like the tracer provider, the templates are shared by all copies of this module in a process. */
const TEMPLATES = Symbol.for("rolecast.spanTemplates");
const globals = globalThis as { [TEMPLATES]?: Template[] };

/**
 * Names this process's spans by templates such as `user:{id}`, instead of by each role or queue.
 *
 * A placeholder stands for one or more characters, and the first template that matches is used.
 * The call replaces the earlier templates, unless it throws a `TypeError` for a malformed one.
 */
export function setSpanTemplates(templates: readonly string[]): void {
  if (!Array.isArray(templates)) throw new TypeError('the templates are a list: ["user:{id}"]');
  globals[TEMPLATES] = templates.map(parse);
}

/** Returns the first template that matches a role or queue. */
export function templateFor(destination: string): string | undefined {
  return globals[TEMPLATES]?.find(({ literals }) => matches(literals, destination))?.text;
}

function parse(text: string): Template {
  const literals = text.split(/\{[^{}]+\}/);
  if (literals.length === 1 || literals.some((literal) => /[{}]/.test(literal))) {
    throw new TypeError(`"${text}" is no template such as "user:{id}"`);
  }
  return { text, literals };
}

/** Takes each text at its first occurrence. A regular expression would backtrack. */
function matches([first = "", ...middle]: string[], name: string): boolean {
  const last = middle.pop() ?? "";
  if (!name.startsWith(first)) return false;
  let rest = name.slice(first.length);
  for (const literal of middle) {
    const tail = afterFirstCharacter(rest);
    const found = tail.indexOf(literal);
    if (found < 0) return false;
    rest = tail.slice(found + literal.length);
  }
  return rest !== "" && afterFirstCharacter(rest).endsWith(last);
}

function afterFirstCharacter(text: string): string {
  const [first = ""] = text;
  return text.slice(first.length);
}
