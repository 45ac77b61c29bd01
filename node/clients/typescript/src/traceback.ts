/** The stack trace that a worker sends with the reason of a failure. */

/** As much as a dead letter keeps. */
const BYTES_MAX = 3000;
/** A long message would leave no room for the frames, and the reason has it too. */
const MESSAGE_CHARS_MAX = 300;
/** So many frames of each error are kept, which leaves room for those of its causes. */
const FRAMES_MAX = 10;
const CAUSES_MAX = 8;

/** Returns the HTTP header with the stack traces of an error and its causes, if they have any. */
export function tracebackHeaders(thrown: unknown): Record<string, string> | undefined {
  const text = stacksOf(thrown).join("\nCaused by: ");
  if (text === "") return undefined;
  // Encoding also replaces the lone surrogates that `encodeURI` refuses.
  const bytes = new Uint8Array(BYTES_MAX);
  const { written } = new TextEncoder().encodeInto(text, bytes);
  const kept = new TextDecoder().decode(bytes.subarray(0, written));
  return { "rolecast-traceback": encodeURI(kept) };
}

function stacksOf(thrown: unknown): string[] {
  const stacks: string[] = [];
  try {
    let error = thrown as Error | undefined;
    while (typeof error?.stack === "string" && stacks.length < CAUSES_MAX) {
      stacks.push(shortened(error.stack));
      error = error.cause as Error | undefined;
    }
  } catch {
    // A program may throw an object whose getters throw too.
  }
  return stacks;
}

function shortened(stack: string): string {
  const [message = "", ...frames] = stack.split(/\n(?= +at )/);
  // The stack of Firefox and Safari has no message, and only frames in another form.
  if (frames.length === 0) return stack;
  const isLong = message.length > MESSAGE_CHARS_MAX;
  const head = isLong ? `${message.slice(0, MESSAGE_CHARS_MAX)}...` : message;
  return [head, ...frames.slice(0, FRAMES_MAX)].join("\n");
}
