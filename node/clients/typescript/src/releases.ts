/** The release of this client, and the releases of the node that it works with. */

import { NotSent } from "./errors.js";

const RELEASE = "0.2.0";
const NODE_RELEASE_MIN = "0.2.0";

/** Refuses a node whose hello names a release that is too old for this client. */
export function checkNodeRelease(url: string, release: string): void {
  if (release.localeCompare(NODE_RELEASE_MIN, "en", { numeric: true }) >= 0) return;
  const node = `the node at ${url} runs release ${release}`;
  const client = `this client of release ${RELEASE} needs ${NODE_RELEASE_MIN} or later`;
  const message = `${node}, but ${client}: upgrade the nodes before their clients`;
  throw new NotSent(message, { type: "needs-upgrade" });
}
