/**
 * Rewrites the HTTP parameters in a node's errors as the options of this client.
 *
 * The node names a parameter in backticks, as the first word of an error, or with a value in a remedy
 * such as `add as=NAME`. The values and names that it quotes from the call stay as they are.
 */

const NAMED = /(?<=`)[a-z_]+(?=`)|^[a-z_]+(?=[=: ])/g;
const SETTING = /(?<!\S)([a-z_]+)=(\w+)/g;
/** An invalid value, as in `rate=fast: …`. */
const QUOTES_VALUE = /^[a-z_]+=(?!true )/;
/** A word in capitals stands for a value. */
const UNQUOTED = /^(true|\d+|[A-Z]+)$/;

/** Returns the text of a node's refusal of a call to this path, in the terms of this client. */
export function respelled(detail: string, path: string): string {
  const nameOf = (parameter: string) => {
    if (parameter === "as") return "keptAs";
    if (parameter === "new") return "from";
    if (parameter === "message_key" && path.startsWith("/v1/roles/")) return "key";
    return parameter.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  };
  const settingOf = (_: string, parameter: string, value: string) =>
    `${nameOf(parameter)}: ${UNQUOTED.test(value) ? value : `"${value}"`}`;
  const text = detail.replace("from, since and new each", "from and since each");
  return (QUOTES_VALUE.test(text) ? text : text.replace(SETTING, settingOf)).replace(NAMED, nameOf);
}
