/** The release of this client, and the releases of the node that it works with. */

import { NotSent, type RolecastError } from "./errors.js";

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

/** Explains the answer of a node that has no route for connections, and so sends no hello. */
export function refusalOf(url: string, error: RolecastError): NotSent {
  if (error.type !== "not-found") return new NotSent(error.message, error);
  const node = `the node at ${url} runs a release before 0.1.4`;
  const client = `this client of release ${RELEASE} needs ${NODE_RELEASE_MIN} or later`;
  const remedy = "upgrade the nodes before their clients, or check the address";
  return new NotSent(`${node}, but ${client}: ${remedy}`, { type: "needs-upgrade" });
}
